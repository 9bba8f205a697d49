"""A PostgreSQL server with the default `max_prepared_transactions = 0`, shared by the session."""

from __future__ import annotations

import secrets
from collections.abc import Iterator

import pytest

from syncpoint.participants.postgres.embedded import EmbeddedServer
from tests.support.servers.postgres import clean_database, query


@pytest.fixture(scope="session")
def stock_server() -> Iterator[EmbeddedServer]:
    with EmbeddedServer(max_prepared_transactions=0) as server:
        yield server


@pytest.fixture
def stock_database(stock_server: EmbeddedServer) -> str:
    """Like `database`, on the server that cannot prepare."""
    return clean_database(stock_server.start())


def create_owned_database(server: EmbeddedServer) -> str:
    """Create a database, and return the URL of its owner, who is not a superuser."""
    name = f"owner_{secrets.token_hex(4)}"
    query(server.url(), f"CREATE ROLE {name} LOGIN PASSWORD 'secret'")
    query(server.url(), f"CREATE DATABASE {name} OWNER {name}")
    return f"postgresql://{name}:secret@{server.address}/{name}"
