"""The official test suite of MicroProfile LRA against our daemons; see `__main__`."""
