"""Embedded PostgreSQL servers for the demo and the benchmark."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager

import psycopg

from syncpoint.participants.postgres.embedded import EmbeddedServer


@contextmanager
def run_two_servers(
    max_prepared_transactions: int = 64, settings: Mapping[str, str] | None = None
) -> Iterator[tuple[EmbeddedServer, ...]]:
    """Run two new servers for the duration of the block."""
    servers = (
        EmbeddedServer(settings, max_prepared_transactions=max_prepared_transactions)
        for _ in range(2)
    )
    with run_servers(*servers) as started:
        yield started


@contextmanager
def run_servers(*servers: EmbeddedServer) -> Iterator[tuple[EmbeddedServer, ...]]:
    """Start the servers in parallel, and stop them however the block exits."""
    with ExitStack() as stack:
        for server in servers:
            stack.callback(server.close)
        with ThreadPoolExecutor(len(servers)) as starters:
            list(starters.map(EmbeddedServer.start, servers))
        yield servers


def server_version(url: str) -> str:
    """Return the server's version, such as 18.6."""
    with psycopg.connect(url) as connection:
        row = connection.execute("SHOW server_version").fetchone()
    return str(row[0]) if row else "unknown"
