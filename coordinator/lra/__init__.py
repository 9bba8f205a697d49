"""A MicroProfile LRA (long running action) coordinator backed by the decision log."""
