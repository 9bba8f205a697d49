"""Checks of the synchronous API in a process that gevent has patched, run by `test_gevent.py`.

Usage: `python gevent_cases.py early|late`. With `late`, the patches follow the imports and the
creation of the coordinator, as under `gunicorn --preload`.
"""

from __future__ import annotations

import sys

from gevent import monkey

if sys.argv[1] == "early":
    monkey.patch_all()

import asyncio
import contextlib
import faulthandler
import os
import threading

import gevent
import gevent.event
import greenlet as greenlets
import psycopg
import psycopg2.extensions
import psycopg2.extras
import pytest
from sqlalchemy import create_engine, text
from sqlalchemy.orm import Session

from syncpoint import (
    ConfigurationError,
    Coordinator,
    SagaCompensated,
    Sagas,
    TransactionAborted,
    Unknown,
)
from syncpoint.coordinator.runtime.loop_thread import run_in_thread
from syncpoint.coordinator.transaction.context import current
from syncpoint.postgres import PostgreSQL

URL = os.environ["ACCOUNTS_URL"]
engine = create_engine(URL.replace("postgresql:", "postgresql+psycopg:"), pool_size=20)
accounts = PostgreSQL("accounts", engine)
ledger = PostgreSQL("ledger", os.environ["LEDGER_URL"].replace("127.0.0.1", "localhost"))
coordinator = Coordinator(
    os.environ["SYNCPOINT_LOG"], cluster="shop", participants=[accounts, ledger]
)
sagas = Sagas(coordinator)
DEBIT = "UPDATE account SET balance = balance - 1 WHERE id = 'a0'"

if sys.argv[1] == "late":
    monkey.patch_all()


def concurrently(function, count=12):
    return [greenlet.get() for greenlet in [gevent.spawn(function, n) for n in range(count)]]


def credit(request):
    ledger.blocking.connection().execute("INSERT INTO entry VALUES (%s, 'bob', 1)", (request,))


def count_entries(prefix):
    with coordinator.blocking.transaction():
        query = "SELECT count(*) FROM entry WHERE request LIKE %s"
        return ledger.blocking.connection().execute(query, (prefix + "%",)).fetchone()[0]


@coordinator.transactional(timeout=60, idempotency_key=lambda key: key)
def transfer(key):
    accounts.blocking.connection().execute(DEBIT)
    credit(key)


def interrupt_after(switches, function, *args):
    """Kill a greenlet after it had the given number of turns. Return True if it finished first."""
    greenlet = gevent.spawn(function, *args)
    for _ in range(switches):
        gevent.sleep(0.0001)  # timing: only chooses the point of the interruption
    finished = greenlet.ready()
    greenlet.kill()
    greenlet.get()
    return finished


def check_interrupted_open_can_be_repeated():
    for switches in (1, 3, 10, 30):
        interrupt_after(switches, coordinator.blocking.recover)
        if coordinator.loop is not None:
            break


def check_greenlets_contend_for_one_row():
    def run(number):
        with coordinator.blocking.transaction(timeout=60) as transaction:
            if number % 2:
                accounts.blocking.session().execute(text(DEBIT))
            else:
                accounts.blocking.connection().execute(DEBIT)
            gevent.sleep(0.005)  # timing: only lets the other greenlets run
            assert current() is transaction
            credit(f"row {number}")
            return transaction.id

    assert len(set(concurrently(run))) == 12
    assert count_entries("row") == 12


def check_enlisted_sessions_contend_for_one_row():
    def run(number):
        with Session(engine) as session, coordinator.blocking.transaction(timeout=60):
            accounts.blocking.enlist(session)
            session.execute(text(DEBIT))
            gevent.sleep(0.005)  # timing: only lets the other greenlets run
            credit(f"enlisted {number}")

    concurrently(run)
    assert count_entries("enlisted") == 12


def check_other_greenlets_see_no_loop_or_transaction():
    async def get_loop():
        await asyncio.sleep(0.01)  # timing: only lets the other loops run
        return asyncio.get_running_loop()

    with coordinator.blocking.transaction():
        assert gevent.spawn(current).get() is None
        with pytest.raises(RuntimeError, match="no running event loop"):
            asyncio.get_running_loop()
    assert len({coordinator.loop, *concurrently(lambda _: asyncio.run(get_loop()), 3)}) == 4


def check_replaced_trace_function_is_chained():
    """Profilers, and `gevent.util.assert_switches` on exit, replace Syncpoint's trace function."""
    events = []
    gevent.sleep(0.01)  # timing: only lets the other greenlets run
    greenlets.settrace(lambda event, _: events.append(event))
    transfer("traced")
    events.clear()
    concurrently(lambda number: transfer(f"traced {number}"), 3)
    assert events and count_entries("traced") == 4


@contextlib.contextmanager
def row_locked():
    with psycopg.connect(URL) as holder:
        holder.execute("SELECT FROM account WHERE id = 'a0' FOR UPDATE")
        yield


def check_deadline_interrupts_a_waiting_statement():
    with (
        row_locked(),
        pytest.raises(TransactionAborted, match="deadline"),
        coordinator.blocking.transaction(timeout=0.2),  # timing: the row stays locked
    ):
        accounts.blocking.connection().execute(DEBIT)


def debit_with_psycopg2(request, timeout=60):
    with (
        contextlib.closing(psycopg2.connect(URL)) as raw,
        coordinator.blocking.transaction(timeout=timeout),
    ):
        accounts.blocking.enlist(raw)
        raw.cursor().execute(DEBIT)
        credit(f"psycopg2 {request}")


def check_psycopg2_needs_a_wait_callback():
    with pytest.raises(ConfigurationError, match="psycopg2 has no wait callback in this gevent"):
        debit_with_psycopg2("rejected")
    psycopg2.extensions.set_wait_callback(psycopg2.extras.wait_select)
    concurrently(debit_with_psycopg2, 6)
    with row_locked():
        with pytest.raises(TransactionAborted, match="deadline"):
            debit_with_psycopg2("late", timeout=0.2)  # timing: the row stays locked
        with pytest.raises(gevent.Timeout), gevent.Timeout(0.2):
            debit_with_psycopg2("interrupted")
    assert count_entries("psycopg2") == 6


def check_psycopg2_engine_sessions_contend_for_one_row():
    shop = PostgreSQL("shop", create_engine(URL.replace("postgresql:", "postgresql+psycopg2:")))
    other = Coordinator("memory:", cluster="other", participants=[shop])
    lock = "SELECT txid_current() FROM account WHERE id = 'a0' FOR UPDATE"

    def run(_):
        with other.blocking.transaction(timeout=60):
            xid = shop.blocking.session().scalar(text(lock))
            gevent.sleep(0.002)  # timing: only lets the other greenlets run
            return xid

    with other.blocking:
        for _ in range(2):  # a connection's later branches begin in another way than its first
            assert len(set(concurrently(run, 4))) == 4


def check_greenlet_killed_on_a_reused_psycopg2_connection_leaks_nothing():
    url = URL.replace("postgresql:", "postgresql+psycopg2:")
    shop_engine = create_engine(url, pool_size=1, max_overflow=0)
    shop = PostgreSQL("shop", shop_engine, auto_enlist="strict")
    other = Coordinator("memory:", cluster="other", participants=[shop])

    @other.transactional(timeout=60)
    def lock_row():
        with shop_engine.begin() as connection:
            connection.execute(text("UPDATE account SET balance = balance WHERE id = 'a0'"))

    with other.blocking:
        switches = 0
        lock_row()
        while not interrupt_after(switches, lock_row):
            switches += 1 + switches // 8
            lock_row()
            with shop_engine.connect() as connection:
                assert connection.scalar(text("SHOW transaction_read_only")) == "off"


def check_gevent_timeout_rolls_back():
    with row_locked(), pytest.raises(gevent.Timeout), gevent.Timeout(0.1):
        transfer("timeout")
    assert count_entries("timeout") == 0


def check_greenlet_killed_at_any_point_leaks_nothing():
    """Nothing may wait for the deadline of 60 s, which is longer than this check's timeout."""
    switches = 0
    while not interrupt_after(switches, transfer, f"killed {switches}"):
        switches += 1 + switches // 8
    transfer("after the kills")


def check_timeout_during_commit_names_the_transaction():
    timeout = gevent.Timeout(0)
    with pytest.raises(gevent.Timeout), coordinator.blocking.transaction() as transaction:
        accounts.blocking.connection().execute(DEBIT)
        credit("commit")
        timeout.start()
    assert str(transaction.id_in_logs) in timeout.__notes__[0]


def check_lock_excludes_other_greenlets():
    holders = []

    def hold(number):
        with coordinator.blocking.lock("stock", wait=60) as lock:
            holders.append(number)
            gevent.sleep(0.002)  # timing: only lets the other greenlets run
            assert holders.pop() == number and not holders
            return lock.token

    assert len(set(concurrently(hold, 4))) == 4


def check_greenlet_killed_while_acquiring_releases_the_lock():
    def acquire():
        with coordinator.blocking.lock("killed", ttl=600, wait=60):
            pass

    switches = 0
    while not interrupt_after(switches, acquire):
        switches += 1 + switches // 8
    acquire()


undone = []
steps_started = []
all_started = gevent.event.Event()


@sagas.step
def reserve(number: int) -> int:
    steps_started.append(number)
    if len(steps_started) == 6:
        all_started.set()
    all_started.wait()
    transfer(f"saga {number}")
    return number


@reserve.compensation
def release(_: int | Unknown, number: int) -> None:
    undone.append(number)


@sagas.saga(errors=(ValueError,))
def order(number: int) -> int:
    reserved = reserve(number)
    if number % 2:
        raise ValueError("odd")
    return reserved


def check_sagas_run_synchronous_steps_concurrently():
    def run(number):
        with contextlib.suppress(SagaCompensated):
            return order(number)

    assert concurrently(run, 6) == [0, None, 2, None, 4, None]
    assert sorted(undone) == [1, 3, 5]
    assert count_entries("saga") == 6


def check_no_idle_thread_is_left_for_a_forked_child():
    async def call_twice():
        return [await run_in_thread(threading.current_thread) for _ in range(2)]

    first, second = asyncio.run_coroutine_threadsafe(call_twice(), coordinator.loop).result()
    assert first is not second


def check_forked_child_does_not_run_the_parents_loop():
    ran_in = []
    coordinator.loop.call_soon_threadsafe(
        coordinator.loop.call_later, 0, lambda: ran_in.append(os.getpid())
    )
    parent, child = os.getpid(), os.fork()
    if not child:
        try:
            engine.dispose(close=False)
            with coordinator.blocking:
                transfer("fork child")
            os._exit(os.getpid() in ran_in)
        except BaseException:
            sys.excepthook(*sys.exc_info())
            os._exit(2)
    transfer("fork parent")
    assert os.waitpid(child, 0)[1] == 0
    assert ran_in == [parent]
    assert count_entries("fork") == 2


faulthandler.dump_traceback_later(120, exit=True)
for name, check in list(globals().items()):
    if name.startswith("check_"):
        with gevent.Timeout(45, AssertionError(f"{name} hangs")):
            check()
        sys.stdout.write(f"{name}\n")
