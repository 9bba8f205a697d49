"""The databases of the differential tests."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import ExitStack, closing

import pytest

from tests.integration.differential.databases import Database

_DROP_ROUTINES = "DROP ROUTINE post_sale, count_parts, restock CASCADE"


@pytest.fixture
def databases(
    request: pytest.FixtureRequest,
) -> Iterator[Callable[[str], tuple[Database, Database]]]:
    """A function that returns a main database of the given kind, and one for audit rows."""
    with ExitStack() as cleanup:

        def create(url: str) -> Database:
            database = cleanup.enter_context(closing(Database(url)))
            database.create()
            if database.kind == "postgresql":
                cleanup.callback(database.query, _DROP_ROUTINES)
            return database

        def create_both(kind: str) -> tuple[Database, Database]:
            audit = create(request.getfixturevalue("second_database"))
            if kind == "postgresql":
                return create(request.getfixturevalue("database")), audit
            mysql = request.getfixturevalue("mysql_database")
            mysql.query("SET GLOBAL init_connect = 'SET NAMES latin1'")  # as on older servers
            cleanup.callback(mysql.query, "SET GLOBAL init_connect = ''")
            return create(mysql.url), audit

        yield create_both
