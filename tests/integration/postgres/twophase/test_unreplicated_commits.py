"""A participant acknowledges a visible commit only after the synchronous standbys confirm it."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator

import psycopg
import pytest

from syncpoint.coordinator.barrier import OperationAlreadyFinished
from syncpoint.coordinator.model import FINISHED, Verdict
from syncpoint.participants.conformance import binding
from syncpoint.participants.postgres.sql import statements
from syncpoint.postgres import DatabaseUnavailable, PostgreSQL
from tests.support.participants.postgres.barriers import ROW, take
from tests.support.participants.postgres.branches import (
    UPDATE,
    interrupt_standby_wait,
    missing_standby,
    run_in_branch,
    sessions_waiting_for_standby,
    vote_after,
)
from tests.support.participants.postgres.clients import open_client
from tests.support.participants.postgres.confirmations import confirming
from tests.support.servers.pgbouncer import Pgbouncer
from tests.support.servers.postgres import DATABASE, query, reload_configuration
from tests.support.waiting import until


@pytest.fixture
async def quiet(database: str, request) -> AsyncIterator[PostgreSQL]:
    """A participant whose sessions hide warnings, connected directly or through pgbouncer."""
    route = getattr(request, "param", "direct")
    query(database, f"ALTER DATABASE {DATABASE} SET client_min_messages = error")
    pooler = Pgbouncer([database], {"pool_mode": route})
    participant = PostgreSQL("accounts", database if route == "direct" else pooler.start().urls[0])
    try:
        await participant.open(binding())
        await participant.barriers.create()
        yield participant
    finally:
        await participant.close()
        pooler.close()
        query(database, f"ALTER DATABASE {DATABASE} RESET client_min_messages")


async def assert_waits_for_confirmation(task: asyncio.Future, url: str) -> None:
    await until(lambda: task.done() or confirming(url))
    assert not task.done()


@pytest.mark.parametrize("quiet", ["direct", "transaction"], indirect=True)
async def test_one_phase_commit_waits_after_cancelled_wait(quiet, database: str) -> None:
    branch = await run_in_branch(quiet)
    async with missing_standby(database):
        commit = asyncio.create_task(quiet.commit_one_phase(branch))
        await interrupt_standby_wait(database)
        await assert_waits_for_confirmation(commit, database)
    assert (await commit)[0] is Verdict.COMMIT


@pytest.mark.parametrize("quiet", ["direct", "transaction"], indirect=True)
async def test_commit_prepared_is_not_finished_while_unconfirmed(quiet, database: str) -> None:
    branch, _ = await vote_after(quiet, UPDATE)
    async with missing_standby(database):
        commit = asyncio.create_task(quiet.commit(branch))
        await interrupt_standby_wait(database)
        for _ in ("after its own COMMIT PREPARED", "after finding the branch gone"):
            await assert_waits_for_confirmation(commit, database)
            await interrupt_standby_wait(database)
            with pytest.raises(DatabaseUnavailable, match="no synchronous standby"):
                await commit
            commit = asyncio.create_task(quiet.commit(branch))
    assert await commit == FINISHED


async def test_commit_prepared_fast_path_defers_when_warnings_are_hidden(quiet) -> None:
    branch, _ = await vote_after(quiet, UPDATE)
    ended = asyncio.get_running_loop().create_future()
    quiet.commit_at_once(branch)(ended.set_result)
    assert await ended is None
    assert await quiet.commit(branch) == FINISHED


@pytest.mark.parametrize("setting", ["client_min_messages=error", "synchronous_commit=local"])
@pytest.mark.parametrize("path", ["fast", "ordinary"])
async def test_commit_prepared_notices_configuration_reload(database, setting, path) -> None:
    name, value = setting.split("=")
    participant = PostgreSQL("accounts", database)
    await participant.open(binding())
    try:
        branch, _ = await vote_after(participant, UPDATE)
        async with missing_standby(database):
            query(database, f"ALTER SYSTEM SET {setting}")
            reload_configuration(database)
            await until(lambda: query(database, f"SHOW {name}") == [(value,)])
            if path == "fast":
                commit = asyncio.get_running_loop().create_future()
                participant.commit_at_once(branch)(commit.set_result)
            else:
                commit = asyncio.create_task(participant.commit(branch))
            if name == "client_min_messages":
                await interrupt_standby_wait(database)
            if path == "fast":
                assert await commit is None
                commit = asyncio.create_task(participant.commit(branch))
            await assert_waits_for_confirmation(commit, database)
        assert await commit == FINISHED
    finally:
        query(database, f"ALTER SYSTEM RESET {name}")
        reload_configuration(database)
        await participant.close()
        await until(lambda: query(database, f"SHOW {name}") != [(value,)])


async def test_confirmation_terminates_abandoned_confirmation(
    quiet, database: str, monkeypatch
) -> None:
    limit = f"'{statements.ABANDONED_SECONDS} s'"
    impatient = statements.AWAIT_STANDBYS.replace(limit, "'0 s'")
    monkeypatch.setattr(statements, "AWAIT_STANDBYS", impatient)
    branch, _ = await vote_after(quiet, UPDATE)
    await quiet.commit(branch)
    async with missing_standby(database):
        first = asyncio.create_task(quiet.commit(branch))
        await assert_waits_for_confirmation(first, database)
        second = asyncio.create_task(quiet.commit(branch))
        with pytest.raises(DatabaseUnavailable):
            await first
        await until(lambda: len(sessions_waiting_for_standby(database)) == 1)
    assert await second == FINISHED


async def test_barrier_row_is_not_trusted_while_unconfirmed(quiet, database: str) -> None:
    barrier = await quiet.barriers.barrier(ROW, timeout=30)

    def repeat_blocking() -> None:
        with psycopg.connect(database) as connection, barrier(connection):
            pytest.fail("the step ran twice")

    async def repeat_on(kind: str) -> None:
        async with open_client(kind, database) as client, client.enter(barrier(client.target)):
            pytest.fail("the step ran twice")

    async with missing_standby(database):
        for attempt in (
            lambda: take(quiet, database),
            lambda: take(quiet, database),
            lambda: asyncio.to_thread(repeat_blocking),
            lambda: repeat_on("asyncpg"),
            lambda: repeat_on("asyncpg AsyncSession"),
            lambda: asyncio.to_thread(asyncio.run, repeat_on("psycopg2")),
            lambda: asyncio.to_thread(asyncio.run, repeat_on("psycopg2 Session")),
            lambda: quiet.barriers.close(ROW),
        ):
            task = asyncio.ensure_future(attempt())
            await interrupt_standby_wait(database)
            errors = (psycopg.OperationalError, DatabaseUnavailable)
            with pytest.raises(errors, match="no synchronous standby") as raised:
                await task
            assert raised.type is DatabaseUnavailable or quiet.barriers.is_outage(raised.value)
    assert await quiet.barriers.close(ROW) == b"took 1"
    with pytest.raises(OperationAlreadyFinished):
        await asyncio.to_thread(repeat_blocking)
