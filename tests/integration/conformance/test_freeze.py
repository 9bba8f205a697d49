"""The logs whose freeze holds back every write: each write path, and readers that fail."""

from __future__ import annotations

import asyncio
import os
import signal
import sys
from collections.abc import AsyncIterator
from contextlib import closing
from pathlib import Path

import psycopg
import pytest

from syncpoint import Coordinator
from syncpoint.coordinator.errors import LogUnavailable
from syncpoint.coordinator.log import open_log
from syncpoint.coordinator.log.base import Incident, KeyAttempt, OperatorDecision, Proposal
from syncpoint.coordinator.log.journal import step_claim
from syncpoint.coordinator.model import ABORT, CarriedEntry, Verdict
from syncpoint.coordinator.stores.operations import Get, KVTransaction, Put
from syncpoint.coordinator.stores.postgresql.sql import StoreSQL
from syncpoint.postgres import PostgreSQL
from tests.integration.conformance.journal_suite import create_running_saga, new_start
from tests.integration.conformance.log_suite import (
    KEY,
    MEMBER,
    LogHarness,
    assert_recorded,
    finish_all,
)
from tests.integration.conformance.log_suite_freeze import lasting_freeze, start_held
from tests.support.marks import long
from tests.support.servers.postgres import new_log, query
from tests.support.waiting import until

both_logs = pytest.mark.parametrize("url", ["sqlite", "postgresql"], indirect=True)
postgresql_log = pytest.mark.parametrize("url", ["postgresql"], indirect=True)
sqlite_log = pytest.mark.parametrize("url", ["sqlite"], indirect=True)


@pytest.fixture
def url(request: pytest.FixtureRequest, tmp_path: Path) -> str:
    if request.param == "sqlite":
        return f"sqlite:///{tmp_path}/log.db"
    return new_log(request.getfixturevalue("postgres_server"))


@pytest.fixture
async def harness(url: str) -> AsyncIterator[LogHarness]:
    harness = LogHarness(lambda: open_log(url)[0])
    yield harness
    await harness.close()


@both_logs
async def test_every_write_is_held(harness: LogHarness) -> None:
    log = await harness.open()
    runs = [await create_running_saga(harness, log, f"saga {n}", b"first") for n in range(3)]
    first, second = harness.draw(), harness.draw()
    commit = harness.commit(first, "orders")
    keyed = Proposal(
        second, harness.delegated(second, "orders"), (KEY,), sagas=(new_start(harness, "keyed"),)
    )

    def aborts():
        return asyncio.gather(*(log.propose(Proposal(harness.draw(), ABORT)) for _ in range(8)))

    writes = {
        "attempt": lambda: log.name_attempt(KEY, KeyAttempt(second, 1, MEMBER), None),
        "commit": lambda: log.propose(Proposal(first, commit)),
        "commit with keys": lambda: log.propose(keyed),
        "group commit": aborts,
        "answer": lambda: log.record_answer(second, Verdict.COMMIT),
        "completion records": lambda: finish_all(log, commit),
        "start": lambda: log.start_saga(new_start(harness, "new"), b"first"),
        "bulk entries": lambda: asyncio.gather(*(log.append(run, 1, b"next") for run in runs)),
        "due mark": lambda: log.set_due_time(runs[0], 2, 2**41),
        "waking entry": lambda: log.append(runs[0], 2, b"event"),
        "last entry": lambda: log.append(runs[1], 2, b"done", ended_ms=1),
        "purge of sagas": lambda: log.forget_sagas(9, ended_before_ms=2, keep=lambda *_: b""),
        "purge of ids": lambda: log.forget_ids(9, ended_before_ms=2),
        "horizon": lambda: log.raise_horizon(harness.draw()),
        "purge": lambda: log.forget(99),
        "registration": lambda: log.register("orders", "a database", 1),
        "sweep": lambda: log.swept("orders", first, 2),
        "metadata": lambda: log.set_metadata("orders", "1"),
        "exchange": lambda: log.exchange("orders", "2", "1"),
        "incident": lambda: log.report(Incident("gid", "orders", None, "", 1)),
        "acknowledgement": lambda: log.acknowledge("gid"),
        "operator": lambda: log.record_operator_decision(OperatorDecision("gid", None, "", "", 1)),
    }
    for name, write in writes.items():
        print(name)  # shown if the test fails
        async with lasting_freeze(log) as freeze:
            pending = await start_held(write())
            assert await freeze.validate()
            await pending


@postgresql_log
@pytest.mark.parametrize("is_staged", [False, True])
async def test_carried_decision_and_entry_are_held(
    harness: LogHarness, url: str, is_staged: bool
) -> None:
    log = await harness.open()
    run, transaction = await create_running_saga(harness, log, "saga", b"first"), harness.draw()
    claim, entry = step_claim(run, "book", "work"), CarriedEntry(run, 1, b"carried")
    decision = harness.commit(transaction, "orders")
    write = log.build_write(Proposal(transaction, decision, (claim,), entry=entry))
    sql = f"{write.lock_sql()}; {write.insert_sql()}" if is_staged else f"SELECT {write('true')}"
    async with (
        await psycopg.AsyncConnection.connect(url.partition("?")[0], autocommit=True) as connection,
        lasting_freeze(log) as freeze,
    ):
        pending = await start_held(connection.execute(sql))
        assert await freeze.validate()
        await pending
    assert list(await log.entries(run, 1, 1)) == [b"carried"]


async def test_freeze_outlasts_the_lock_timeout_of_a_carrying_branch(
    database: str, second_database: str
) -> None:
    participants = (
        PostgreSQL("one", database, lock_timeout=0.005),
        PostgreSQL("two", second_database),
    )
    waiting = (
        "SELECT 1 FROM pg_stat_activity WHERE wait_event = 'advisory' AND query LIKE '%CURSOR%' "
        "AND datname = current_database() AND clock_timestamp() > query_start + '20 ms'"
    )
    log = f"{database}?schema=frozen_log"
    async with Coordinator(log, cluster="bank", participants=participants) as coordinator:
        written, frozen = asyncio.Event(), asyncio.Event()

        async def write() -> None:
            async with coordinator.transaction():
                for participant in participants:
                    await (await participant.connection()).execute("SELECT pg_current_xact_id()")
                written.set()
                await frozen.wait()

        async def hold() -> bool:
            try:
                async with lasting_freeze(coordinator._require_engine().log) as freeze:
                    frozen.set()
                    await until(lambda: task.done() or query(database, waiting))
                    return await freeze.validate()
            except LogUnavailable:  # a sweep was writing
                return False

        task = asyncio.create_task(write())
        await written.wait()
        await until(hold)
        await task


@postgresql_log
async def test_heartbeats_continue_and_reads_pass_blocked_writers(harness: LogHarness) -> None:
    log = await harness.open()
    heartbeats, key = log.connect_heartbeats(), b"log/member/0"
    await heartbeats.open()
    try:
        async with lasting_freeze(log) as freeze:
            writes = (log.set_metadata(str(number), "") for number in range(8))
            pending = await start_held(asyncio.gather(*writes))
            await heartbeats.perform(KVTransaction(then=(Put(key, b"alive"),)))
            assert (await heartbeats.get(Get(key))).pairs
            assert await freeze.unfinished() == []
            assert await freeze.validate()
            await pending
    finally:
        await heartbeats.close()


@both_logs
async def test_stream_of_freezes_does_not_starve_a_writer(harness: LogHarness) -> None:
    log, other = await harness.open(), await harness.open()
    pending = None

    async def freeze_again() -> bool:
        nonlocal pending
        try:
            async with lasting_freeze(log):
                proposal = Proposal(harness.draw(), ABORT)
                pending = pending or await start_held(other.propose(proposal))
                return pending.done()
        except LogUnavailable:  # the writer has its turn
            return False

    for _ in range(100_000):
        if await freeze_again():
            break
    assert assert_recorded(pending.result()).created


@sqlite_log
async def test_pinned_state_outlives_the_freeze(harness: LogHarness) -> None:
    log = await harness.open()
    await log.propose(Proposal(harness.draw(), ABORT))
    async with lasting_freeze(log) as freeze:
        pinned = freeze.pin()
        assert await freeze.validate()
    with closing(pinned):
        await log.propose(Proposal(harness.draw(), ABORT))
        assert pinned.execute("SELECT count(*) FROM record").get == 1


READER = """
import asyncio, sys
from syncpoint.coordinator.errors import LogUnavailable
from syncpoint.coordinator.log import open_log

async def main():
    log, _ = open_log(sys.argv[1])
    await log.open()
    while True:
        try:
            async with log.freeze() as freeze:
                print("frozen", flush=True)
                input()
                return print(await freeze.validate(), flush=True)
        except LogUnavailable:
            pass

asyncio.run(main())
"""


@both_logs
@pytest.mark.parametrize("sent", [signal.SIGSTOP, long(signal.SIGKILL)], ids=["stopped", "killed"])
async def test_failed_reader_releases_the_writers(harness: LogHarness, url: str, sent: int) -> None:
    log, pipe = await harness.open(), asyncio.subprocess.PIPE
    reader = await asyncio.create_subprocess_exec(
        sys.executable, "-c", READER, url, stdin=pipe, stdout=pipe
    )
    try:
        assert await reader.stdout.readline() == b"frozen\n"
        os.kill(reader.pid, sent)
        proposals = (log.propose(Proposal(harness.draw(), ABORT)) for _ in range(8))
        assert all(assert_recorded(each).created for each in await asyncio.gather(*proposals))
        async with lasting_freeze(log) as freeze:
            pending = await start_held(log.propose(Proposal(harness.draw(), ABORT)))
            assert await freeze.validate()
            await pending
        if sent == signal.SIGSTOP:
            os.kill(reader.pid, signal.SIGCONT)
            assert (await reader.communicate(b"\n"))[0] == b"False\n"
    finally:
        if reader.returncode is None and sent == signal.SIGSTOP:
            reader.kill()
        await reader.communicate()


@pytest.mark.parametrize(("before", "after"), [("0", "0"), ("999ms", "2s"), ("7500ms", "7500ms")])
def test_freeze_never_shortens_a_lock_timeout(database: str, before: str, after: str) -> None:
    with psycopg.connect(database) as connection:
        connection.execute(f"SET LOCAL lock_timeout = '{before}'")
        connection.execute(f"SELECT {StoreSQL('unused').lock((), (), exclusive=False)}")
        assert connection.execute("SHOW lock_timeout").fetchone() == (after,)
