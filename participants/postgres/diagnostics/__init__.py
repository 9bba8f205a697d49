"""Read-only inspection of a server for `syncpoint check` and `syncpoint show`."""
