"""Revoking a connection that a thread still uses: at commit, at the deadline, on a signal."""

from __future__ import annotations

import inspect
import os
import signal
import subprocess
import sys
import threading
import traceback
from collections.abc import Iterator
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import contextmanager
from contextvars import copy_context
from pathlib import Path
from typing import Any

import psycopg
import pytest

from syncpoint.coordinator.errors import TransactionAborted, TransactionError
from tests.support.held_clock import clock_held
from tests.support.participants.postgres.bank import (
    GIVE,
    SLOW,
    TAKE,
    Bank,
    blocking_bank,
    is_sleeping,
    is_statement_running,
)
from tests.support.servers.postgres import query
from tests.support.waiting import until_blocking


@pytest.fixture
def bank(database: str, second_database: str, request: pytest.FixtureRequest) -> Iterator[Bank]:
    """The parameter is the pool size. Recovery borrows sessions, so only 1 predicts the next."""
    size = getattr(request, "param", 2)
    with blocking_bank((database, second_database), pool_size=size) as bank:
        yield bank


def transfer(bank: Bank) -> None:
    bank.accounts.blocking.connection().execute(TAKE.encode())
    bank.ledger.blocking.connection().execute(GIVE.encode())


def in_thread(threads: ThreadPoolExecutor, call: Any, *args: Any) -> Future[Any]:
    """Submit `call` with the current context, as `asyncio.to_thread` does."""
    return threads.submit(copy_context().run, call, *args)


def test_running_statement_votes_no_and_spares_next_transaction(bank: Bank) -> None:
    def stray() -> None:
        bank.accounts.blocking.connection().execute(SLOW.encode())

    with ThreadPoolExecutor(2) as threads:
        with (
            pytest.raises(TransactionAborted, match="still running"),
            bank.coordinator.blocking.transaction(timeout=300),
        ):
            transfer(bank)
            running_one = in_thread(threads, stray)
            until_blocking(lambda: is_statement_running(bank.direct[0], "pg_sleep"))
            waiting_one = in_thread(threads, lambda: transfer(bank))
        for future in (running_one, waiting_one):
            assert isinstance(future.exception(10), TransactionError)
    until_blocking(
        lambda: not is_statement_running(bank.direct[0], "pg_sleep")
    )  # it was cancelled on the server
    assert bank.balances() == (100, 100) and bank.nothing_is_prepared()
    for _ in range(3):
        bank.coordinator.transactional(transfer)(bank)
    assert bank.balances() == (97, 103)


def test_statement_is_cancelled_before_libpq_marks_it_active(bank: Bank) -> None:
    resume = threading.Event()

    def send_and_stall(socket: int) -> Iterator[None]:
        """Act like a thread that loses the processor right after libpq has sent its query."""
        text = SLOW.encode() + b"\0"
        os.write(socket, b"Q" + (len(text) + 4).to_bytes(4) + text)
        resume.wait()
        yield from ()

    with ThreadPoolExecutor(1) as threads:
        try:
            with (
                pytest.raises(TransactionAborted, match="still running"),
                bank.coordinator.blocking.transaction(timeout=300),
            ):
                transfer(bank)
                connection = bank.accounts.blocking.connection()
                in_thread(threads, connection.wait, send_and_stall(connection.fileno()))
                until_blocking(lambda: is_sleeping(bank.direct[0]))
        finally:
            resume.set()
    until_blocking(lambda: not is_sleeping(bank.direct[0]))


@pytest.mark.parametrize("kind", ["copy", "stream", "pipeline"])
def test_unfinished_operation_votes_no(bank: Bank, kind: str) -> None:
    entered, leave = threading.Event(), threading.Event()

    def half() -> None:
        connection = bank.accounts.blocking.connection()
        if kind == "copy":
            with connection.cursor().copy("COPY entry (note) FROM STDIN") as copy:
                copy.write("x\n")
                entered.set()
                leave.wait()
        elif kind == "stream":
            for _ in connection.cursor().stream("SELECT generate_series(1, 10000)"):
                entered.set()
                leave.wait()
        else:
            with connection.pipeline():
                connection.execute("UPDATE account SET balance = 0")
                entered.set()
                leave.wait()

    with ThreadPoolExecutor(1) as threads:
        with (
            pytest.raises(TransactionAborted, match="still running"),
            bank.coordinator.blocking.transaction(),
        ):
            transfer(bank)
            task = in_thread(threads, half)
            assert entered.wait(10)
        leave.set()
        assert isinstance(task.exception(10), Exception)
    assert bank.balances() == (100, 100) and bank.nothing_is_prepared()
    bank.coordinator.transactional(transfer)(bank)
    assert bank.balances() == (99, 101)


def test_deadline_revokes_connection(bank: Bank) -> None:
    errors: list[Exception] = []

    # timing: the clock is held until the statement runs
    @bank.coordinator.transactional(timeout=0.2)
    def slow() -> None:
        transfer(bank)
        try:
            bank.accounts.blocking.connection().execute(SLOW.encode())
        except TransactionError as error:
            errors.append(error)
            raise

    with (
        clock_held(until=lambda: is_sleeping(bank.direct[0])),
        pytest.raises(TransactionAborted, match=r"deadline of 0\.2 s"),
    ):
        slow()
    assert "cannot be used any more" in str(errors[0])
    until_blocking(lambda: not is_statement_running(bank.direct[0], "pg_sleep"))
    assert bank.balances() == (100, 100) and bank.nothing_is_prepared()


class Interrupted(BaseException):
    """The exception of a signal handler, like `KeyboardInterrupt`."""


@contextmanager
def interrupted_in_sleep(url: str) -> Iterator[None]:
    """Expect the exception of a signal handler in the middle of the wait, as with Ctrl-C."""
    raised = threading.Event()

    def interrupt(_: int, frame: Any) -> None:
        # A slow thread may still be inside psycopg's generator; another test covers that.
        flags = (caller.f_code.co_flags for caller, _ in traceback.walk_stack(frame))
        if not raised.is_set() and not any(flag & inspect.CO_GENERATOR for flag in flags):
            raised.set()
            raise Interrupted

    def send() -> None:
        until_blocking(lambda: is_sleeping(url))
        until_blocking(lambda: os.kill(os.getpid(), signal.SIGUSR1) or raised.wait(1))

    former = signal.signal(signal.SIGUSR1, interrupt)
    sender = threading.Thread(target=send)
    sender.start()
    try:
        with pytest.raises(Interrupted):
            yield
    finally:
        sender.join()
        signal.signal(signal.SIGUSR1, former)


@pytest.mark.parametrize("bank", [1], indirect=True, ids=["one session"])
def test_signal_cancels_statement_and_aborts(bank: Bank) -> None:
    with interrupted_in_sleep(bank.direct[0]), bank.coordinator.blocking.transaction():
        transfer(bank)
        connection = bank.accounts.blocking.connection()
        process = connection.info.backend_pid
        connection.execute(SLOW.encode())
    assert not is_statement_running(bank.direct[0], "pg_sleep")
    assert bank.balances() == (100, 100)
    with bank.coordinator.blocking.transaction():
        transfer(bank)
        # The statement was cancelled cleanly, so the session is reused.
        assert bank.accounts.blocking.connection().info.backend_pid == process
    assert bank.balances() == (99, 101)


@pytest.mark.parametrize(
    "statement",
    [
        SLOW,
        "DO $$BEGIN PERFORM pg_sleep(600); EXCEPTION WHEN query_canceled THEN RAISE 'other'; END$$",
    ],
    ids=["cancelled", "failed meanwhile"],
)
def test_signal_in_savepoint_keeps_transaction(bank: Bank, statement: str) -> None:
    with bank.coordinator.blocking.transaction():
        transfer(bank)
        connection = bank.accounts.blocking.connection()
        with interrupted_in_sleep(bank.direct[0]), connection.transaction():
            connection.execute(TAKE.encode())
            connection.execute(statement.encode())
    assert bank.balances() == (99, 101)


@pytest.mark.parametrize("bank", [1], indirect=True, ids=["one session"])
def test_signal_inside_exchange_cancels_statement_and_aborts(bank: Bank) -> None:
    """The exception ends the generator that would have read the response."""

    def exchange(connection: psycopg.Connection[Any]) -> Iterator[int]:
        connection.pgconn.send_query(SLOW.encode())
        until_blocking(lambda: is_statement_running(bank.direct[0], "pg_sleep"))
        raise Interrupted
        yield 0

    with pytest.raises(Interrupted), bank.coordinator.blocking.transaction():
        transfer(bank)
        connection = bank.accounts.blocking.connection()
        connection.wait(exchange(connection))  # type: ignore[arg-type]
    until_blocking(lambda: not is_statement_running(bank.direct[0], "pg_sleep"))
    assert bank.balances() == (100, 100)
    bank.coordinator.transactional(transfer)(bank)
    assert bank.balances() == (99, 101)


@pytest.mark.parametrize("breaks", [False, True], ids=["connected", "broken"])
def test_connection_is_closed_by_thread_that_uses_it(bank: Bank, breaks: bool) -> None:
    """libpq's object is freed when it is closed: never while another thread is inside."""
    entered, leave = threading.Event(), threading.Event()

    def statement(connection: psycopg.Connection[Any]) -> Iterator[int]:
        if breaks:
            process = connection.pgconn.backend_pid
            query(bank.direct[0], f"SELECT pg_terminate_backend({process}, 5000)")
            with pytest.raises(psycopg.OperationalError):
                while True:
                    connection.pgconn.consume_input()
            assert connection.pgconn.status == psycopg.pq.ConnStatus.BAD
        entered.set()
        leave.wait()
        assert connection.pgconn.db  # this would raise if the connection had been freed
        return
        yield 0

    def stray(connection: psycopg.Connection[Any]) -> None:
        connection.wait(statement(connection))  # type: ignore[arg-type]

    with ThreadPoolExecutor(1) as threads:
        with (
            pytest.raises(TransactionAborted, match=r"still running|lost"),
            bank.coordinator.blocking.transaction(),
        ):
            transfer(bank)
            connection = bank.accounts.blocking.connection()
            task = in_thread(threads, stray, connection)
            assert entered.wait(10)
        leave.set()
        assert task.exception(10) is None
        with pytest.raises(psycopg.OperationalError, match="closed"):
            _ = connection.pgconn.db
    bank.coordinator.transactional(transfer)(bank)
    assert bank.balances() == (99, 101)


def test_threads_keep_working_after_main_thread_exits(database: str, tmp_path: Path) -> None:
    program = """
import sys, threading, time
from syncpoint import Coordinator
from syncpoint.postgres import PostgreSQL

accounts = PostgreSQL("accounts", sys.argv[1])
bank = Coordinator(sys.argv[2], cluster="bank", participants=[accounts])

@bank.transactional(propagation="requires_new")
def note(text):
    accounts.blocking.connection().execute("INSERT INTO entry (note) VALUES (%s)", (text,))
    return text

@bank.transactional
def two_connections():
    accounts.blocking.connection().execute("SELECT 1")
    return note("second")

def work():
    threading.main_thread().join()
    seen = bank.latest_round
    while bank.latest_round is seen:
        time.sleep(0.01)
    print(two_connections())

note("first")
threading.Thread(target=work).start()
"""
    arguments = [database.replace("127.0.0.1", "localhost"), f"sqlite:///{tmp_path}/log.db"]
    done = subprocess.run(
        [sys.executable, "-c", program, *arguments],
        capture_output=True,
        text=True,
        timeout=60,
        check=False,
    )
    assert (done.returncode, done.stdout, done.stderr) == (0, "second\n", "")
