"""`python -m coordinator` is the command `syncpoint`."""

from syncpoint._operations.cli import main

if __name__ == "__main__":
    raise SystemExit(main())
