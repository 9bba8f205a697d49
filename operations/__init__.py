"""The command line, the daemon and the operator views and actions that they share."""

from __future__ import annotations

if __name__ == "operations":  # In a checkout, this would load a second copy of every class.
    raise ImportError("operations is a source directory of Syncpoint: import syncpoint._operations")
