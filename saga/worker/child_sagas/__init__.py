"""Start, await and stop the sagas that another saga calls."""
