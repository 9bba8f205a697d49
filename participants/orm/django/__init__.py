"""The Django integration. Start with `connections`."""
