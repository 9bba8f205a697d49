"""The socket channel, which stays registered with the event loop: its traffic and its cleanup."""

from __future__ import annotations

import asyncio
import gc
import os
import time
import weakref
from collections.abc import AsyncIterator
from contextlib import nullcontext
from typing import Any

import psycopg
import pytest
from psycopg import AsyncConnection, generators

from syncpoint.coordinator.errors import TransactionError
from syncpoint.coordinator.model import FINISHED
from syncpoint.participants.conformance import binding, trial
from syncpoint.participants.postgres.connection import channel
from syncpoint.participants.postgres.connection.channel import ExchangeTimeout
from syncpoint.participants.postgres.connection.server_connection import ServerConnection
from syncpoint.participants.postgres.embedded import EmbeddedServer
from syncpoint.postgres import PostgreSQL
from tests.support.held_clock import clock_held
from tests.support.participants.postgres.bank import GIVE, TAKE, Bank
from tests.support.participants.postgres.branches import UPDATE, open_branch, vote_after
from tests.support.participants.postgres.fast_path import assert_participant_idle
from tests.support.participants.postgres.lock_waits import blocked_statement
from tests.support.proxy import Proxy
from tests.support.servers.postgres import query, sessions
from tests.support.waiting import PATIENCE, until

MEGABYTE = 1_000_000


@pytest.fixture
async def session(database: str) -> AsyncIterator[ServerConnection]:
    session = await ServerConnection.open(database)
    yield session
    session.close()


def registered() -> int:
    """Return the number of sockets that the running loop watches."""
    loop: Any = asyncio.get_running_loop()
    return len(loop._selector.get_map())


def timers() -> int:
    loop: Any = asyncio.get_running_loop()
    return len(loop._scheduled)


# Traffic of a managed connection.


@pytest.mark.long
async def test_payload_larger_than_socket_buffer(accounts: PostgreSQL) -> None:
    async with open_branch(accounts) as (transaction, connection):
        for size in (MEGABYTE, 24 * MEGABYTE, 1):
            cursor = await connection.execute("SELECT length(%s), %s", ("x" * size, "y" * size))
            row = await cursor.fetchone()
            assert row is not None and (row[0], len(row[1])) == (size, size)
    assert await accounts.rollback(transaction.branch) == FINISHED


async def test_copy_both_ways(accounts: PostgreSQL) -> None:
    lines = 100_000
    async with open_branch(accounts) as (transaction, connection):
        await connection.execute("CREATE TABLE heap (n int, filler text)")
        async with connection.cursor().copy("COPY heap FROM STDIN") as copy:
            for number in range(0, lines, 1000):
                await copy.write("".join(f"{number + i}\t{'f' * 80}\n" for i in range(1000)))
        read = 0
        async with connection.cursor().copy("COPY heap TO STDOUT") as copy:
            async for block in copy:
                read += bytes(block).count(b"\n")
        assert read == lines
        with pytest.raises(psycopg.errors.InvalidTextRepresentation):
            async with (
                connection.transaction(),
                connection.cursor().copy("COPY heap (n) FROM STDIN") as copy,
            ):
                for _ in range(600):
                    await copy.write("no number\n" * 100)
        cursor = await connection.execute("SELECT count(*) FROM heap")
        assert await cursor.fetchone() == (lines,)
    assert await accounts.rollback(transaction.branch) == FINISHED


async def test_two_tasks_write_to_one_copy(accounts: PostgreSQL) -> None:
    """The order is arbitrary, but no task waits forever because another started waiting later."""
    block = ("z" * 99 + "\n") * 1000
    async with open_branch(accounts) as (transaction, connection):
        await connection.execute("CREATE TABLE heap (filler text)")
        async with asyncio.timeout(30), connection.cursor().copy("COPY heap FROM STDIN") as copy:
            await asyncio.gather(*(copy.write(block) for _ in range(200)))
        cursor = await connection.execute("SELECT count(*), max(length(filler)) FROM heap")
        assert await cursor.fetchone() == (200_000, 99)
    assert await accounts.rollback(transaction.branch) == FINISHED


async def test_pipeline_larger_than_socket_buffer(accounts: PostgreSQL) -> None:
    filler = "p" * 20_000
    async with open_branch(accounts) as (transaction, connection):
        async with connection.pipeline():
            cursors = [
                await connection.execute("SELECT %s::int, %s", (n, filler)) for n in range(1500)
            ]
        rows = [await cursor.fetchone() for cursor in cursors]
        assert [row and (row[0], len(row[1])) for row in rows] == [
            (n, len(filler)) for n in range(1500)
        ]
    assert await accounts.rollback(transaction.branch) == FINISHED


@pytest.mark.parametrize("seconds", [0, 0.1])
async def test_notifies_respects_timeout(accounts: PostgreSQL, seconds: float) -> None:
    async with open_branch(accounts) as (transaction, connection):
        await connection.execute("LISTEN news")
        started = time.monotonic()
        async with asyncio.timeout(10):
            assert [notify async for notify in connection.notifies(timeout=seconds)] == []
        assert seconds <= time.monotonic() - started + 0.01
        cursor = await connection.execute("SELECT 1")
        assert await cursor.fetchone() == (1,)
    assert await accounts.rollback(transaction.branch) == FINISHED


@pytest.mark.parametrize("statement", ["SELECT pg_sleep(600)", "SELECT repeat('x', 200000000)"])
async def test_connection_is_usable_after_cancelled_statement(
    accounts: PostgreSQL, statement: str
) -> None:
    async with open_branch(accounts) as (transaction, connection):
        for _ in range(2):
            with pytest.raises(TimeoutError):
                # timing: either statement needs many more turns of the loop
                async with connection.transaction(), asyncio.timeout(0.02):
                    await connection.execute(statement.encode())
        cursor = await connection.execute("SELECT 1")
        assert await cursor.fetchone() == (1,)
    assert await accounts.rollback(transaction.branch) == FINISHED
    assert_participant_idle(accounts)


async def test_use_from_another_loop_is_rejected(accounts: PostgreSQL) -> None:
    async def elsewhere(connection: AsyncConnection[Any]) -> None:
        await connection.execute("SELECT 1")

    async with open_branch(accounts) as (transaction, connection):
        with pytest.raises(psycopg.InterfaceError, match="another event loop"):
            async with asyncio.timeout(10):
                await asyncio.to_thread(asyncio.run, elsewhere(connection))
    assert await accounts.rollback(transaction.branch) == FINISHED


# Timeouts.


async def test_exchanges_have_own_timeouts_and_share_timer(database: str) -> None:
    times = [0.25, 0.05, 0.2, 0.1, PATIENCE, 0.15]
    connections = [await ServerConnection.open(database) for _ in times]
    ended: list[float] = []

    async def run_query(session: ServerConnection, seconds: float) -> None:
        reply = await session.execute(statement.encode(), seconds)
        assert reply.connected == (seconds > 1) and session.is_connected == (seconds > 1)
        assert time.monotonic() - started >= min(seconds, 0.25) - 0.01
        ended.append(seconds)

    with blocked_statement(database) as statement, clock_held() as release:
        before, started = timers(), time.monotonic()
        pending = [
            asyncio.create_task(run_query(connection, seconds))
            for connection, seconds in zip(connections, times, strict=True)
        ]
        await asyncio.sleep(0)
        release()
        assert timers() <= before + 3  # some were earlier than the one that was set
        await until(lambda: sum(task.done() for task in pending) == len(times) - 1)
    await asyncio.gather(*pending)
    assert ended == sorted(times)
    for connection in connections:
        connection.close()


async def test_exchange_can_resume_after_timeout(session: ServerConnection, database: str) -> None:
    with blocked_statement(database) as statement:
        session.pgconn.send_query(statement.encode())
        exchange = generators.execute(session.pgconn)
        with pytest.raises(ExchangeTimeout):
            await session.channel.run(exchange, 0.05)
        with pytest.raises(TimeoutError):
            async with asyncio.timeout(0.05):  # timing: the statement is blocked
                await session.channel.run(exchange)
    (result,) = await session.channel.run(exchange, PATIENCE)
    assert result.get_value(0, 0) == b"7"


async def test_timeout_does_not_affect_next_exchange(session: ServerConnection) -> None:
    with clock_held():
        assert (await session.execute(b"SELECT 1", 0.2)).succeeded
    session.pgconn.send_query(b"SELECT pg_sleep(0.4)")
    async with asyncio.timeout(PATIENCE):
        (result,) = await session.channel.run(generators.execute(session.pgconn))
    assert result.status == psycopg.pq.ExecStatus.TUPLES_OK


async def test_exchange_times_out_after_deadline_of_earlier_one(
    session: ServerConnection, database: str
) -> None:
    """The timer of a completed exchange fires first, and must be set again for the current one."""
    loop = asyncio.get_running_loop()
    session.pgconn.send_query(b"SELECT pg_sleep(600)")
    exchange = generators.execute(session.pgconn)
    earlier = asyncio.create_task(session.channel.run(exchange, 0.05))
    await asyncio.sleep(0)
    earlier.cancel()
    await asyncio.gather(earlier, return_exceptions=True)
    began = loop.time()
    try:
        with pytest.raises(ExchangeTimeout):
            await session.channel.run(exchange, 0.2)
        assert loop.time() >= began + 0.2
    finally:
        query(database, f"SELECT pg_terminate_backend({session.pgconn.backend_pid})")


async def test_exchanges_do_not_leak_timers(database: str) -> None:
    connections = [await ServerConnection.open(database) for _ in range(8)]
    before = timers()

    async def run_query(session: ServerConnection) -> None:
        for _ in range(150):
            assert (await session.execute(b"SELECT 1", 15.0)).rows == (("1",),)
            assert timers() <= before + 2

    await asyncio.gather(*map(run_query, connections))
    for connection in connections:
        connection.close()


async def test_ready_responses_yield_to_other_tasks(
    accounts: PostgreSQL, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(channel, "MAX_BUSY_SECONDS", 0.0)
    turns = 0

    async def other() -> None:
        nonlocal turns
        while True:
            turns += 1
            await asyncio.sleep(0)

    async with open_branch(accounts) as (transaction, connection):
        await connection.execute("CREATE TABLE heap (n int)")
        background = asyncio.create_task(other())
        async with connection.cursor().copy("COPY heap FROM STDIN") as copy:
            await copy.write("1\n")
            before = turns
            for _ in range(20):
                await copy.write("1\n")
            assert turns >= before + 20
        background.cancel()
    assert await accounts.rollback(transaction.branch) == FINISHED


@pytest.mark.parametrize("is_explicit", [False, True])
async def test_cancellation_at_start_of_pipeline_propagates_and_leaves_it(
    accounts: PostgreSQL, monkeypatch: pytest.MonkeyPatch, is_explicit: bool
) -> None:
    monkeypatch.setattr(channel, "MAX_BUSY_SECONDS", 0.0)

    async def run_cancelled() -> None:
        asyncio.current_task().cancel()  # takes effect at the first suspension
        async with connection.pipeline() if is_explicit else nullcontext():
            await connection.cursor().executemany("SELECT %s", [(1,), (2,)])

    async with open_branch(accounts) as (transaction, connection):
        await connection.execute(UPDATE)
        with pytest.raises(asyncio.CancelledError):
            await asyncio.create_task(run_cancelled())
        assert connection._pipeline is None
    assert await accounts.rollback(transaction.branch) == FINISHED


# Idle connections.


async def test_terminated_idle_connection_is_replaced(database: str, second_database: str) -> None:
    bank = Bank((database, second_database))
    async with bank.coordinator:
        await _transfer(bank)
        assert bank.accounts._manager is not None
        idle = bank.accounts._manager.pool._idle
        await until(lambda: any(connection.channel._is_attached for connection in idle))
        query(
            database,
            "SELECT pg_terminate_backend(pid, 5000) FROM pg_stat_activity "
            "WHERE application_name = 'syncpoint' AND datname = current_database()",
        )
        # A dead socket is not watched indefinitely.
        await until(lambda: not any(connection.channel._is_attached for connection in idle))
        await _transfer(bank)
        assert bank.balances() == (98, 102)


async def _transfer(bank: Bank) -> None:
    async with bank.coordinator.transaction():
        await (await bank.accounts.connection()).execute(TAKE)
        await (await bank.ledger.connection()).execute(GIVE)


async def test_unsolicited_messages_are_read_by_next_exchange(database: str) -> None:
    async def listen(connection: AsyncConnection[Any]) -> None:
        await connection.execute("LISTEN storm")

    baseline = registered()
    participant = PostgreSQL("accounts", database, pool_size=1, configure=listen)
    await participant.open(binding())
    try:
        for _ in range(3):
            branch, _ = await vote_after(participant, UPDATE)
            assert await participant.rollback(branch) == FINISHED
            query(database, "SELECT pg_notify('storm', n::text) FROM generate_series(1, 2000) n")
            await until(lambda: registered() == baseline)  # the loop does not spin over it
        assert sessions(database) == 1
    finally:
        await participant.close()


# Closing.


async def test_close_wakes_waiter(session: ServerConnection) -> None:
    pending = asyncio.create_task(session.execute(b"SELECT pg_sleep(600)"))
    await asyncio.sleep(0)
    session.close()
    async with asyncio.timeout(5):
        reply = await pending
    assert not reply.connected and not session.is_connected and not session.is_clean


async def test_cancelled_exchange_closes_connection(
    session: ServerConnection,
) -> None:
    pending = asyncio.create_task(session.execute(b"SELECT pg_sleep(600)"))
    await asyncio.sleep(0)
    pending.cancel()
    with pytest.raises(asyncio.CancelledError):
        await pending
    assert not session.is_connected and not session.is_clean


async def test_close_interrupts_unanswered_begin(
    database: str, postgres_server: EmbeddedServer
) -> None:
    async with Proxy(postgres_server.port) as proxy:
        participant = PostgreSQL("accounts", proxy.url(database))
        await participant.open(binding())
        assert participant._manager is not None
        async with trial(participant._manager.binding):
            proxy.hold(b"BEGIN")
            pending = asyncio.create_task(_run_first_statement(participant))
            await asyncio.wait_for(proxy.held.wait(), 10)
            await participant.close()
            async with asyncio.timeout(5):
                with pytest.raises((TransactionError, psycopg.Error)):
                    await pending
        proxy.deliver.set()
    # The statement is cancelled in the background; then only the loop's own socket remains.
    await until(lambda: registered() <= 1)


async def _run_first_statement(participant: PostgreSQL) -> None:
    await (await participant.connection()).execute("SELECT 1")


def test_close_leaks_no_resources(database: str, second_database: str) -> None:
    """No file descriptor, socket registration or reference to a loop remains."""
    loops: list[weakref.ref[asyncio.AbstractEventLoop]] = []

    async def use(bank: Bank, *, close: bool) -> None:
        loops.append(weakref.ref(asyncio.get_running_loop()))
        before = registered()
        await bank.coordinator.open()
        await asyncio.gather(*(_transfer(bank) for _ in range(3)))
        with pytest.raises(ZeroDivisionError):
            async with bank.coordinator.transaction():
                await (await bank.accounts.connection()).execute(TAKE)
                raise ZeroDivisionError
        if close:
            await bank.coordinator.close()
            assert registered() == before

    asyncio.run(use(Bank((database, second_database)), close=True))
    gc.collect()
    descriptors = os.listdir("/proc/self/fd")
    for _ in range(3):
        asyncio.run(use(Bank((database, second_database)), close=True))
    gc.collect()
    assert len(os.listdir("/proc/self/fd")) <= len(descriptors)  # earlier tests' may close
    bank = Bank((database, second_database))
    asyncio.run(use(bank, close=False))  # its leftovers must not affect the next loop
    asyncio.run(use(bank, close=True))
    gc.collect()
    assert sum(loop() is not None for loop in loops) <= 1, "closed loops are kept"
