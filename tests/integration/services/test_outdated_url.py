"""A process starts with the old URL of a database that has moved during a rolling deploy."""

from __future__ import annotations

from contextlib import asynccontextmanager
from functools import partial

import pytest

from syncpoint import ConfigurationError, Coordinator
from syncpoint.coordinator.engine.names import CATALOG_PREFIX
from syncpoint.coordinator.log.directory import read_entry
from syncpoint.mysql import MySQL
from syncpoint.participants.memory import Memory, MemoryStore
from syncpoint.postgres import PostgreSQL
from syncpoint.testing import crash_at
from tests.support.participants.mysql.clients import execute
from tests.support.servers.mysql import new_database, new_server
from tests.support.servers.postgres import query
from tests.support.waiting import until

UPDATE = "UPDATE account SET balance = 7"
BALANCES = "SELECT DISTINCT balance FROM account"
ADVICE = "correct this process's URL"


@pytest.fixture(scope="module")
def new_mysql_server():
    with new_server() as server:
        yield server


@pytest.fixture(params=[PostgreSQL, MySQL])
def move(request, tmp_path):
    get = request.getfixturevalue
    log = f"sqlite:///{tmp_path}/log.db"
    if request.param is MySQL:
        new = new_database(get("new_mysql_server"))
        return Move(log, MySQL, get("mysql_database").url, new.url, new.query)
    url = get("second_database")
    return Move(log, PostgreSQL, get("database"), url, partial(query, url))


class Move:
    def __init__(self, log, kind, old, new, query_new):
        self.log = log
        self.kind = kind
        self.old = old
        self.new = new
        self.query_new = query_new
        self.audit = MemoryStore()

    @asynccontextmanager
    async def start(self, url, service=None):
        participants = [self.kind("db", url), Memory("audit", self.audit)]
        process = Coordinator(self.log, cluster="shop", participants=participants, service=service)
        await process.open(sweep=False)
        try:
            yield process
        finally:
            await process.close()

    async def crash_after_decision(self, process):
        database, audit = process.participants
        log = process._require_engine().log

        async def has_stored_name():
            return any(key.startswith(CATALOG_PREFIX) for key in await log.read_metadata())

        async with crash_at(process, "decide:after"), process.transaction() as transaction:
            conn = await database.connection()
            await (execute(conn, UPDATE) if self.kind is MySQL else conn.execute(UPDATE))
            await audit.put("updated", 1)
            await until(has_stored_name)
        return transaction.id

    async def assert_recovers(self, service=None):
        async with self.start(self.new, service) as process:
            report = await process.recover()
        assert (report.committed, report.in_doubt, report.incidents) == (1, set(), [])
        assert list(self.query_new(BALANCES)) == [(7,)]


async def unlist(process):
    """Remove a member from the directory, which earlier releases do not write."""
    engine = process._require_engine()
    entry = await read_entry(engine.log, "db")
    entry.find(engine.member).members.remove(engine.member)
    assert await entry.store(engine.log)


@pytest.mark.parametrize("is_listed", [True, False], ids=["this release", "earlier release"])
async def test_outdated_url_warns_and_leaves_the_commit_alone(move, is_listed, caplog):
    async with move.start(move.old), move.start(move.new) as moved:
        if not is_listed:
            await unlist(moved)
        transaction = await move.crash_after_decision(moved)
    assert ADVICE not in caplog.text
    async with move.start(move.old) as outdated:
        await outdated.recover()
        report = await outdated.recover()
    assert move.audit.committed == {"updated": 1}
    assert (report.in_doubt, report.incidents) == ({transaction}, [])
    assert caplog.text.count(ADVICE) == 1
    await move.assert_recovers()


@pytest.mark.parametrize("owner", ["listed", "unlisted", "moved by an earlier release"])
async def test_outdated_url_of_a_named_service_is_rejected(move, owner):
    is_move_unlisted = owner == "moved by an earlier release"
    async with move.start(move.old, "stock" if is_move_unlisted else None) as old:
        log = old._require_engine().log
        before = await read_entry(log, "db")
        async with move.start(move.new, "stock") as moved:
            if is_move_unlisted:
                entry = await read_entry(log, "db")
                entry.resources = before.resources
                assert await entry.store(log)
            elif owner == "unlisted":
                await unlist(moved)
            await move.crash_after_decision(moved)
    with pytest.raises(ConfigurationError, match="unfinished commits"):
        async with move.start(move.old, "stock") as outdated:
            assert not (await outdated.recover()).incidents
    await move.assert_recovers("stock")
