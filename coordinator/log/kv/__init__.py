"""Decision log over a key-value store: the common implementation of all network backends."""
