"""Entry point for `python -m coordinator`, equivalent to the `syncpoint` command."""

from __future__ import annotations

import sys

from syncpoint._operations.cli import main

if __name__ == "__main__":
    sys.exit(main())
