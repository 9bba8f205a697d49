"""Idle timeout and TCP keepalive for network connections."""

from __future__ import annotations

import socket
from asyncio import BaseTransport
from contextlib import suppress

MAX_IDLE_SECONDS = 180.0
"""Idle time after which a connection is replaced. Load balancers and firewalls drop idle
connections after as little as four minutes, often without notifying either end.
"""

_KEEPALIVE_OPTIONS = {
    "TCP_KEEPIDLE": 30,
    "TCP_KEEPALIVE": 30,
    "TCP_KEEPINTVL": 10,
    "TCP_KEEPCNT": 3,
}
"""Probe after 30 s idle, then every 10 s, up to three times. Option names vary by platform."""


def enable_keepalive(transport: BaseTransport) -> None:
    """Enable TCP keepalive on a transport.

    The probes keep the connection alive in middleboxes that expire it within a minute, and close it
    if it was dropped.
    """
    if transport.is_closing():
        return
    connection = transport.get_extra_info("socket")
    with suppress(OSError):  # the socket was just closed
        connection.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)
        for name, value in _KEEPALIVE_OPTIONS.items():
            if hasattr(socket, name):
                connection.setsockopt(socket.IPPROTO_TCP, getattr(socket, name), value)
