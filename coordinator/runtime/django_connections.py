"""Inspect and clean up Django's database connections, without importing Django.

No outcome depends on the cleanup, so its errors are ignored.
"""

from __future__ import annotations

import sys
from collections.abc import Callable
from contextlib import suppress
from contextvars import ContextVar
from typing import Any

callback_depths: ContextVar[dict[str, int] | None] = ContextVar("syncpoint_on_commit", default=None)
"""In `call_on_commit`, the number of `atomic()` blocks that each alias had before the callback."""


def list_connections() -> list[Any]:
    """Return the connection objects that the calling thread has used."""
    connections = getattr(sys.modules.get("django.db"), "connections", None)
    if connections is None or not sys.modules["django.conf"].settings.configured:
        return []
    return list(connections.all(initialized_only=True))


def call_on_commit(callback: Callable[[], Any]) -> Any:
    """Run an `on_commit` callback of a global transaction, which plain blocks may surround."""
    token = callback_depths.set(
        {each.alias: len(each.atomic_blocks) for each in list_connections()}
    )
    try:
        return callback()
    finally:
        callback_depths.reset(token)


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


def is_test_environment_set_up() -> bool:
    """Return True after `setup_test_environment()`, which precedes a runner's databases."""
    state = getattr(sys.modules.get("django.test.utils"), "_TestState", None)
    return hasattr(state, "saved_data")
