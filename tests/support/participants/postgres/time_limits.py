"""Let a branch exceed its limit on the server while its owner does nothing about it."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager

import pytest

from syncpoint.participants.postgres.twophase import connections
from tests.support.servers.postgres import query

NO_IDLE_TIMEOUT = "SET LOCAL idle_in_transaction_session_timeout = 0"
"""Stands for a message that stops halfway, during which the server runs no idle timer."""


@contextmanager
def server_limit(seconds: int) -> Iterator[None]:
    """Give the branches that begin in the block this limit, whatever their deadlines."""
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(connections, "_idle_limit_ms", lambda _: seconds * 1000 - 1)
        yield


def count_transactions(url: str, *, older_than: float = 0) -> int:
    """Count the open transactions of the database's other clients."""
    return len(
        query(
            url,
            "SELECT pid FROM pg_stat_activity WHERE datname = current_database() "
            "AND backend_type = 'client backend' AND pid <> pg_backend_pid() "
            f"AND xact_start < now() - interval '{older_than} s'",
        )
    )


def enable_transaction_timeout(url):
    """Give the database's new sessions a long `transaction_timeout`, if the server has one."""
    for (name,) in query(
        url, "SELECT current_database() FROM pg_settings WHERE name = 'transaction_timeout'"
    ):
        query(url, f"ALTER DATABASE {name} SET transaction_timeout = '1h'")
