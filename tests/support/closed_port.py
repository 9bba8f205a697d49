"""A loopback port that refuses connections, and that no other program can take meanwhile."""

from __future__ import annotations

import atexit
import socket

_reserved = socket.socket()
_reserved.bind(("127.0.0.1", 0))
atexit.register(_reserved.close)

CLOSED_PORT: int = _reserved.getsockname()[1]
CLOSED_ADDRESS = f"127.0.0.1:{CLOSED_PORT}"
