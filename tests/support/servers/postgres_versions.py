"""Real PostgreSQL servers of any version, for tests."""

from __future__ import annotations

from collections.abc import Mapping

from syncpoint.participants.postgres.embedded import EmbeddedServer


def server_for_version(
    major: int, *, slots: int = 64, settings: Mapping[str, str] | None = None
) -> EmbeddedServer:
    """Return an unstarted server of this major version that allows `slots` prepared transactions.

    `fsync` is off, because tests crash processes and not the machine.
    """
    return EmbeddedServer(
        {"fsync": "off", **(settings or {})}, max_prepared_transactions=slots, major=major
    )
