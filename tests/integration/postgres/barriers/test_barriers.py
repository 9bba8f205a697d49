"""Barriers on a real server: a local transaction happens once, and never after it was closed."""

from __future__ import annotations

import asyncio
import inspect
import threading
from contextlib import suppress
from typing import Any

import psycopg
import pytest
from sqlalchemy import create_engine
from sqlalchemy.ext.asyncio import AsyncSession, create_async_engine
from sqlalchemy.orm import Session

from syncpoint.coordinator.barrier import BarrierProvider, BarrierRow, OperationAlreadyFinished
from syncpoint.coordinator.errors import TransactionError
from syncpoint.participants.postgres.sql.barrier_table import TABLE, BarrierTable
from syncpoint.postgres import PostgreSQL
from tests.support.participants.postgres.barriers import (
    EARLIER,
    LATER,
    ORM_TAKE,
    ROW,
    SECONDS,
    TAKE,
    UNDO,
    BarrierBlock,
    accounts,
    balance,
    connected,
    take,
)
from tests.support.participants.postgres.lock_waits import until_lock_wait
from tests.support.participants.postgres.orm import sqlalchemy_url
from tests.support.servers.postgres import query

__all__ = ["accounts"]


async def test_step_runs_once_and_repeats_get_its_result(
    accounts: PostgreSQL, database: str
) -> None:
    assert isinstance(accounts, BarrierProvider)
    assert await take(accounts, database, amount=10) == b"took 10"
    assert await take(accounts, database, amount=20) == b"took 10"
    assert await take(accounts, database, UNDO, amount=-10) == b"took -10", "a row of its own"
    assert balance(database) == 100
    assert await accounts.barriers.close(ROW) == b"took 10"
    assert await accounts.barriers.close(UNDO) == b"took -10"


async def test_step_with_a_tenants_search_path_uses_the_participants_table(accounts, database):
    query(database, f"CREATE SCHEMA birch CREATE TABLE {TABLE} (LIKE public.{TABLE} INCLUDING ALL)")
    try:
        tenant = f"{database}?options=-csearch_path%3Dbirch,public"
        assert await take(accounts, tenant, amount=10) == b"took 10"
        assert await accounts.barriers.close(ROW) == b"took 10"
        assert query(database, f"TABLE birch.{TABLE}") == []
    finally:
        query(database, "DROP SCHEMA birch CASCADE")


async def test_failed_step_leaves_nothing_and_can_be_retried(
    accounts: PostgreSQL, database: str
) -> None:
    barrier = await accounts.barriers.barrier(ROW, timeout=SECONDS)
    async with connected(database) as connection:
        with pytest.raises(LookupError):
            async with barrier(connection):
                await connection.execute(TAKE, (1,))
                raise LookupError
        with pytest.raises(TransactionError, match="the step had no effect"):
            async with barrier(connection):
                await connection.execute(TAKE, (1,))
                raise psycopg.Rollback
        with pytest.raises(psycopg.errors.InFailedSqlTransaction):
            async with barrier(connection):
                with pytest.raises(psycopg.errors.CheckViolation):
                    await connection.execute(TAKE, (101,))
    assert balance(database) == 100
    assert await take(accounts, database) == b"took 1"


@pytest.mark.parametrize("autocommit", [True, False])
async def test_psycopg_transaction_methods_cannot_end_a_barrier(
    accounts: PostgreSQL, database: str, autocommit: bool
) -> None:
    barrier = await accounts.barriers.barrier(ROW, timeout=SECONDS)
    async with connected(database, autocommit=autocommit) as connection, barrier(connection):
        await connection.execute(TAKE, (1,))
        for method in (connection.commit, connection.rollback):
            with pytest.raises(psycopg.ProgrammingError, match="forbidden"):
                await method()
        async with connection.transaction():
            await connection.execute(TAKE, (2,))
        async with connection.transaction(force_rollback=True):
            await connection.execute(TAKE, (4,))
        assert balance(database) == 100
    assert balance(database) == 97


async def test_commit_bound_before_a_barrier_stores_no_partial_work(
    accounts: PostgreSQL, database: str
) -> None:
    barrier = await accounts.barriers.barrier(ROW, timeout=SECONDS)
    async with connected(database) as connection:
        commit = connection.commit
        with pytest.raises(psycopg.ProgrammingError, match="forbidden"):
            async with barrier(connection):
                await connection.execute(TAKE, (1,))
                await commit()
    assert (balance(database), await accounts.barriers.close(ROW)) == (100, None)


async def test_step_cancelled_at_its_barrier_leaves_the_connection_idle(
    accounts: PostgreSQL, database: str
) -> None:
    barrier = await accounts.barriers.barrier(ROW, timeout=SECONDS)
    async with connected(database) as first, connected(database, autocommit=True) as second:
        async with barrier(first):
            entering = asyncio.create_task(barrier(second).__aenter__())
            await until_lock_wait(database)
            entering.cancel()
            with pytest.raises(asyncio.CancelledError):
                await entering
        assert second.info.transaction_status is psycopg.pq.TransactionStatus.IDLE
        await second.commit()


async def test_closed_barrier_blocks_step(accounts: PostgreSQL, database: str) -> None:
    assert await accounts.barriers.close(ROW) is None
    assert await accounts.barriers.close(ROW) is None, "asked again"
    barrier = await accounts.barriers.barrier(ROW, timeout=SECONDS)
    async with connected(database) as connection:
        with pytest.raises(OperationAlreadyFinished) as caught:
            async with barrier(connection):
                pytest.fail("nobody may come in")
    assert caught.value.result is None and not isinstance(caught.value, Exception)


async def close_with_retry(accounts: PostgreSQL) -> bytes | None:
    """Retry as the engine does: the row may stay locked for longer than one call waits."""
    while True:
        with suppress(TransactionError):
            return await accounts.barriers.close(ROW)


@pytest.mark.parametrize("commits", [True, False])
async def test_close_waits_for_stalled_step(
    accounts: PostgreSQL, database: str, commits: bool
) -> None:
    barrier = await accounts.barriers.barrier(ROW, timeout=SECONDS)
    async with connected(database) as connection:
        try:
            async with barrier(connection) as effect:
                await connection.execute(TAKE, (1,))
                effect.result(b"late")
                with pytest.raises(TransactionError, match="55P03"):
                    await accounts.barriers.close(ROW)
                closing = asyncio.create_task(close_with_retry(accounts))
                await until_lock_wait(database)
                if not commits:
                    raise LookupError
        except LookupError:
            pass
        assert await closing == (b"late" if commits else None)
    assert balance(database) == (99 if commits else 100)


async def test_server_terminates_stalled_step_at_deadline(
    accounts: PostgreSQL, database: str
) -> None:
    barrier = await accounts.barriers.barrier(ROW, timeout=2)
    async with connected(database) as connection:
        with pytest.raises(psycopg.errors.IdleInTransactionSessionTimeout):
            async with barrier(connection):
                await connection.execute(TAKE, (1,))
                assert await close_with_retry(accounts) is None  # it holds its row, doing nothing
    assert balance(database) == 100
    with pytest.raises(TransactionError, match="deadline passed"):
        async with connected(database) as another, barrier(another):
            pytest.fail("it is too late")


async def assert_concurrent_step_runs_once(accounts: PostgreSQL, database: str) -> None:
    """The second attempt gets the result, even where transactions default to serializable."""
    strict = f"{database}?options=-c%20default_transaction_isolation%3Dserializable"
    barrier = await accounts.barriers.barrier(ROW, timeout=SECONDS)
    async with connected(strict) as connection:
        async with barrier(connection) as effect:
            await connection.execute(TAKE, (1,))
            effect.result(b"first")
            second = asyncio.create_task(take(accounts, strict, amount=50))
            await until_lock_wait(database)
        assert await second == b"first"
    assert balance(database) == 99


async def test_concurrent_attempt_gets_first_result(accounts: PostgreSQL, database: str) -> None:
    await assert_concurrent_step_runs_once(accounts, database)


async def test_planted_bug_session_isolation_level_is_detected(
    accounts: PostgreSQL, database: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    enter = BarrierTable.enter_sql

    def as_it_is(self: BarrierTable, *arguments: Any) -> str:
        return enter(self, *arguments).partition("; ")[2]

    monkeypatch.setattr(BarrierTable, "enter_sql", as_it_is)
    with pytest.raises(psycopg.errors.SerializationFailure):
        await assert_concurrent_step_runs_once(accounts, database)


async def test_purged_run_is_rejected(accounts: PostgreSQL, database: str) -> None:
    kept = BarrierRow(LATER, ROW.step, ROW.operation)
    for row in (ROW, UNDO, kept):
        await take(accounts, database, row)
    assert await accounts.barriers.forget(LATER, 1) == 1
    assert await accounts.barriers.forget(EARLIER, 10) == 0, "its horizon only rises"
    for row in (ROW, UNDO):
        with pytest.raises(TransactionError, match=rf"{EARLIER}.*clock"):
            await take(accounts, database, row, amount=50)
        with pytest.raises(TransactionError, match=rf"{EARLIER}"):
            await accounts.barriers.close(row)
    assert await accounts.barriers.forget(LATER, 10) == 2, "one is left of closing in vain"
    assert await take(accounts, database, kept, amount=50) == b"took 1"
    assert balance(database) == 97


SLOW = f"""
CREATE FUNCTION wait_for_the_test() RETURNS trigger LANGUAGE plpgsql AS
    $$ BEGIN PERFORM pg_advisory_xact_lock_shared(1); RETURN NEW; END $$;
CREATE TRIGGER slow BEFORE INSERT ON {TABLE} FOR EACH ROW
    WHEN (NEW.operation = 'step' AND NEW.result IS NOT NULL) EXECUTE FUNCTION wait_for_the_test();
"""


async def assert_stalled_step_sees_horizon(accounts: PostgreSQL, url: str) -> None:
    """The step starts before the run is purged and inserts its row afterwards."""
    assert await accounts.barriers.close(ROW) is None
    query(url, SLOW)
    async with connected(url) as holder:
        await holder.execute("SELECT pg_advisory_lock(1)")
        taking = asyncio.create_task(take(accounts, url))
        await until_lock_wait(url)
        assert await accounts.barriers.forget(LATER, 10) == 1
        await holder.execute("SELECT pg_advisory_unlock(1)")
        with pytest.raises(TransactionError, match="have been purged"):
            await taking
    assert balance(url) == 100


async def test_stalled_step_sees_horizon_after_purge(accounts: PostgreSQL, database: str) -> None:
    await assert_stalled_step_sees_horizon(accounts, database)
    query(database, "DROP FUNCTION wait_for_the_test CASCADE")


async def test_planted_bug_early_horizon_check_is_detected(
    accounts: PostgreSQL, database: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    enter_sql, is_purged = BarrierTable.enter_sql, BarrierTable._is_purged

    def compared_early(self: BarrierTable, row: BarrierRow, canary: str, limit_ms: int) -> str:
        """Compare in the snapshot of the INSERT."""
        early = f"CASE WHEN {is_purged(self, row)} THEN '' ELSE '{canary}' END"
        return enter_sql(self, row, canary, limit_ms).replace(f"'{canary}'", early)

    monkeypatch.setattr(BarrierTable, "enter_sql", compared_early)
    monkeypatch.setattr(BarrierTable, "_is_purged", lambda self, row: "false")
    with pytest.raises(pytest.fail.Exception, match="DID NOT RAISE"):
        await assert_stalled_step_sees_horizon(accounts, database)
    query(database, "DROP FUNCTION wait_for_the_test CASCADE")


# Connection types.


async def on_autocommit(url: str, barrier: BarrierBlock) -> None:
    async with connected(url, autocommit=True) as connection, barrier(connection) as effect:
        await connection.execute(TAKE, (1,))
        effect.result(b"once")


def on_psycopg(url: str, barrier: BarrierBlock) -> None:
    with psycopg.connect(url) as connection, barrier(connection) as effect:
        connection.execute(TAKE, (1,))
        effect.result(b"once")


async def on_async_session(url: str, barrier: BarrierBlock) -> None:
    engine = create_async_engine(sqlalchemy_url(url), isolation_level="REPEATABLE READ")
    try:
        async with AsyncSession(engine) as session, barrier(session) as effect:
            await session.execute(ORM_TAKE)
            effect.result(b"once")
    finally:
        await engine.dispose()


async def on_async_connection(url: str, barrier: BarrierBlock) -> None:
    engine = create_async_engine(sqlalchemy_url(url))
    try:
        async with engine.connect() as connection, barrier(connection) as effect:
            await connection.execute(ORM_TAKE)
            effect.result(b"once")
    finally:
        await engine.dispose()


def on_session(url: str, barrier: BarrierBlock) -> None:
    engine = create_engine(sqlalchemy_url(url))
    try:
        with Session(engine) as session, barrier(session) as effect:
            session.execute(ORM_TAKE)
            effect.result(b"once")
    finally:
        engine.dispose()


def on_connection(url: str, barrier: BarrierBlock) -> None:
    engine = create_engine(sqlalchemy_url(url))
    try:
        with engine.connect() as connection, barrier(connection) as effect:
            connection.execute(ORM_TAKE)
            effect.result(b"once")
    finally:
        engine.dispose()


CONNECTION_KINDS = [
    on_autocommit,
    on_psycopg,
    on_async_session,
    on_async_connection,
    on_session,
    on_connection,
]


@pytest.mark.parametrize("work", CONNECTION_KINDS)
async def test_barrier_supports_every_connection_type(
    accounts: PostgreSQL, database: str, work: BarrierBlock
) -> None:
    async def run() -> None:
        barrier = await accounts.barriers.barrier(ROW, timeout=SECONDS)
        if inspect.iscoroutinefunction(work):
            await work(database, barrier)
        else:
            await asyncio.to_thread(work, database, barrier)

    earlier_threads = set(threading.enumerate())
    await run()
    with pytest.raises(OperationAlreadyFinished) as caught:
        await run()
    assert caught.value.result == await accounts.barriers.close(ROW) == b"once"
    assert balance(database) == 99
    assert len(set(threading.enumerate()) - earlier_threads) < 10
