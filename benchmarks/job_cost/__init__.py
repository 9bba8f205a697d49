"""The CPU of keyed calls and of large values, compared with a release or with plain commits."""
