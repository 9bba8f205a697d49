"""Clean up Django's database connections in Syncpoint's own threads, without importing Django.

No outcome depends on the cleanup, so its errors are ignored.
"""

from __future__ import annotations

import sys
from contextlib import suppress
from typing import Any


def list_connections() -> list[Any]:
    """Return the connection objects that the calling thread has used."""
    connections = getattr(sys.modules.get("django.db"), "connections", None)
    if connections is None or not sys.modules["django.conf"].settings.configured:
        return []
    return list(connections.all(initialized_only=True))


def recycle_connections() -> None:
    """Clear the query logs and close broken or old connections, as Django does around a request."""
    for connection in list_connections():
        connection.queries_log.clear()
        with suppress(Exception):
            connection.close_if_unusable_or_obsolete()


def close_connections() -> None:
    """Close the connections of a thread that ends, or Django's pool would never get them back."""
    for connection in list_connections():
        with suppress(Exception):
            connection.close()
