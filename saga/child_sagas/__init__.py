"""Linking, cancelling and looking up child sagas."""
