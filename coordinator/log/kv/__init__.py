"""Decision log over a key-value store: the common implementation of all network backends.

`KeyValueLog` forwards its methods to the functions of the other modules. `Log` and `Journal`
specify them, so their docstrings add only what is particular to this backend.
"""
