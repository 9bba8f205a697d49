"""Runs a release's own tests, unedited, against the current source."""
