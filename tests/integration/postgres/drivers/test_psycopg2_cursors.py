"""The savepoints and writes of psycopg2's cursor classes, however a cursor is created."""

from __future__ import annotations

import asyncio
from contextlib import closing
from functools import partial

import psycopg2
import pytest
from psycopg2.extensions import cursor as BaseCursor
from psycopg2.extras import DictCursor, NamedTupleCursor, RealDictCursor

from syncpoint import Coordinator, TransactionAborted
from syncpoint.postgres import PostgreSQL
from tests.support.servers.postgres import query

WRITE = "INSERT INTO mark VALUES (1)"


class OwnCursor(BaseCursor):
    """It bypasses `super()`, as in psycopg2's manual."""

    def execute(self, sql, args=None):
        BaseCursor.execute(self, sql, args)


class CombinedCursor(RealDictCursor, OwnCursor):
    pass


@pytest.mark.parametrize(
    "cls", [RealDictCursor, DictCursor, NamedTupleCursor, OwnCursor, CombinedCursor]
)
@pytest.mark.parametrize("origin", ["argument", "earlier", "constructor"])
async def test_savepoints_see_the_cursor(database, second_database, cls, origin):
    for each in (database, second_database):
        query(each, "CREATE TABLE mark (id int)")
    own, other = PostgreSQL("own", database), PostgreSQL("other", second_database)
    coordinator = Coordinator("memory:", cluster="shop", participants=[own, other])

    @coordinator.transactional
    def work(undoing, writing):
        own.blocking.enlist(connection)
        targets = {"own": create(), "other": other.blocking.connection()}
        targets[undoing].execute("SAVEPOINT item")
        targets[writing].execute(WRITE)
        targets[undoing].execute("ROLLBACK TO item")
        targets[undoing].execute("RELEASE item")
        targets["own"].execute(WRITE)

    def run():
        for undoing, writing in (("own", "other"), ("other", "own")):
            with pytest.raises(TransactionAborted, match=f"cannot undo a write to {writing}"):
                work(undoing, writing)
        work("own", "own")

    with closing(psycopg2.connect(database)) as connection:
        earlier = connection.cursor(cursor_factory=cls)
        create = {
            "argument": partial(connection.cursor, cursor_factory=cls),
            "earlier": lambda: earlier,
            "constructor": partial(cls, connection),
        }[origin]
        async with coordinator:
            await asyncio.to_thread(run)
        earlier.execute("SELECT id FROM mark")
        assert len(earlier.fetchall()) == 1
    assert query(second_database, "SELECT id FROM mark") == []
