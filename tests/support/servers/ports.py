"""A readiness check for servers that are ready once they listen."""

from __future__ import annotations

import socket
from contextlib import suppress


def is_listening(port: int) -> bool:
    """Return whether a loopback port accepts connections."""
    with suppress(OSError), socket.create_connection(("127.0.0.1", port)):
        return True
    return False
