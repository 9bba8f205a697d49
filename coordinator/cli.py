"""The public import path of `main` and `app`, which run the `syncpoint` command."""

from __future__ import annotations

from syncpoint._operations.cli import app, main

__all__ = ["app", "main"]
