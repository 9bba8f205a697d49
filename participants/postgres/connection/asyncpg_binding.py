"""Bind values on an application's asyncpg connection, without its codecs, in one round trip.

asyncpg's public methods apply the user's codecs. They also either name a statement, which a pooler
or DEALLOCATE ALL can lose, or spend a round trip on its description each time. This module keeps
the description, and has asyncpg parse the unnamed statement again with each execution. That needs
private names; without them, the caller uses literals.
"""

from __future__ import annotations

import inspect
from collections.abc import Sequence
from typing import Any
from weakref import WeakKeyDictionary

import asyncpg

MAX_CACHED_CHARACTERS = 500_000
"""Limits the texts that are kept for one connection, since each size of a batch has its own."""

_descriptions: WeakKeyDictionary[object, dict[str, Any]] = WeakKeyDictionary()
"""Described statements by a connection's protocol object, which outlasts a pool's proxies."""


def _has_private_names() -> bool:
    connection_class: Any = asyncpg.Connection
    try:
        module = asyncpg.protocol.protocol
        describe = inspect.signature(connection_class._get_statement)
        describe.bind(None, "", None, named="", use_cache=False, ignore_custom_codec=True)
        execute = inspect.signature(module.Protocol.bind_execute)
        execute.bind(None, None, (), portal_name="", limit=0, return_extra=True, timeout=None)
        return (
            hasattr(connection_class, "_protocol")
            and hasattr(module.Protocol, "__weakref__")
            and hasattr(module.PreparedStatementState, "mark_unprepared")
        )
    except AttributeError, TypeError, ValueError:
        return False


IS_SUPPORTED = _has_private_names()


async def execute_unnamed(raw: Any, query: str, values: Sequence[bytes]) -> str:
    """Run a statement that takes only `bytea` and returns no rows; return its command tag."""
    protocol = raw._protocol
    cache = _descriptions.setdefault(protocol, {})
    description = cache.get(query)
    if description is None:
        description = await raw._get_statement(
            query, None, named="", use_cache=False, ignore_custom_codec=True
        )
        if sum(map(len, cache)) > MAX_CACHED_CHARACTERS:
            cache.clear()
        cache[query] = description
    description.mark_unprepared()
    _, tag, _ = await protocol.bind_execute(
        description, values, portal_name="", limit=0, return_extra=True, timeout=None
    )
    return str(tag.decode())
