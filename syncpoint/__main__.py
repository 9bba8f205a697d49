"""Entry point of `python -m syncpoint`, which is equivalent to the `syncpoint` command."""

from __future__ import annotations

from syncpoint._operations.cli import main

if __name__ == "__main__":
    raise SystemExit(main())
