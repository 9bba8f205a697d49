"""Kafka diagnostics for `syncpoint check` and `syncpoint show`."""
