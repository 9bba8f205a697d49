"""Run the checks of `send(connection=...)` on Django, whose settings need a process of their own.

The arguments are one of `record_senders.DJANGO_VARIANTS` and the database's URL.
"""

from __future__ import annotations

import multiprocessing
import sys
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, suppress
from threading import Barrier

import pytest
from django.db import connection, connections, transaction
from django.test import TestCase

from syncpoint import ConfigurationError, TransactionError
from syncpoint.participants.kafka.outbox.relay_signal import COMMITTED, UNCOMMITTED
from syncpoint.participants.local.connections import run_blocking
from tests.integration.kafka.caller_connections import Caller
from tests.integration.kafka.connection_checks import CHECKS, WRITE, read_values, reset_database
from tests.integration.kafka.record_senders import configure_django
from tests.support.waiting import PATIENCE


async def autocommit_is_rejected(caller, url):
    with pytest.raises(TransactionError, match=r"Fix: .*transaction\.atomic\(\)"):
        await caller.send("alone")
    with transaction.atomic(), pytest.raises(TransactionError, match="using='same'"):
        caller.events.send("orders", "alone", connection=connections["same"])
    transaction.set_autocommit(False)
    await caller.send("manual")
    transaction.commit()
    transaction.set_autocommit(True)
    assert read_values(url) == ["manual"]


async def commit_wakes_the_relay(caller, url):
    wakeups = []
    caller.kafka._outbox.signal.relays = (wakeups.append,)
    try:
        with transaction.atomic():
            await caller.send("")
            assert wakeups == []
        assert wakeups == [COMMITTED]
        transaction.set_autocommit(False)
        await caller.send("")
        with transaction.atomic():  # Django would keep a callback until autocommit is turned on
            await caller.send("")
        transaction.commit()
        transaction.set_autocommit(True)
        assert wakeups == [COMMITTED, UNCOMMITTED, UNCOMMITTED]
        atomics = TestCase._enter_atomics()
        with TestCase.captureOnCommitCallbacks() as callbacks, transaction.atomic():
            await caller.send("")
        TestCase._rollback_atomics(atomics)
        assert callbacks == []
    finally:
        caller.kafka._outbox.signal.relays = ()


async def alias_must_lead_to_outbox(caller, url):
    for alias, message in (("other", "no table"), ("lite", "uses sqlite")):
        with pytest.raises(ConfigurationError, match=message), transaction.atomic(alias):
            caller.events.send("orders", alias, connection=connections[alias])
    for alias in ("default", "same"):
        with transaction.atomic(alias):
            caller.events.send("orders", alias, connection=connections[alias])
    assert read_values(url) == ["default", "same"]


async def first_send_counts_as_one_query(caller, url):
    fresh = Caller(caller.kind, connection, caller.database)
    with transaction.atomic(), TestCase().assertNumQueries(1):
        await fresh.send("")


async def swallowed_server_error_runs_no_commit_hook(caller, url):
    with transaction.atomic(), suppress(ConfigurationError):
        transaction.on_commit(lambda: pytest.fail("nothing was committed"))
        await caller.execute("SET LOCAL search_path = nowhere")
        await caller.send("")


async def error_in_atomic_has_advice_for_django(caller, url):
    with pytest.raises(ConfigurationError, match=r"has written.*connection=") as raised:
        async with caller.transaction():
            await caller.execute(WRITE)
            await caller.run_global(lambda: caller.send(""))
    assert "enlist" not in str(raised.value)


async def suspended_connection_is_refused_with_its_cause(caller, url):
    coordinator = caller.create_coordinator()

    @coordinator.transactional(propagation="not_supported")
    def send():
        caller.events.send("orders", "suspended", connection=connection)

    with (
        coordinator.blocking,
        pytest.raises(TransactionError, match="belongs to a suspended transaction"),
        coordinator.blocking.transaction(timeout=PATIENCE),
    ):
        send()
    assert read_values(url) == []


async def driver_connection_of_alias_joins(caller, url):
    connection.ensure_connection()

    async def send():
        caller.events.send("orders", "joined", connection=connection.connection)

    await caller.run_global(send)
    assert read_values(url) == ["joined"]


async def each_thread_and_child_uses_its_own_transaction(caller, url):
    def send(value, barrier):
        with closing(connection), transaction.atomic():
            run_blocking(caller.send(value))
            barrier.wait(PATIENCE)
            transaction.set_rollback(value == "discarded")

    with ThreadPoolExecutor(2) as threads:
        list(threads.map(send, ["thread", "discarded"], [Barrier(2)] * 2))
    connections.close_all()
    child = multiprocessing.get_context("fork").Process(target=send, args=("child", Barrier(1)))
    child.start()
    child.join()
    assert read_values(url) == ["thread", "child"]


def main(variant, url):
    lite = {"ENGINE": "django.db.backends.sqlite3", "NAME": ":memory:", "OPTIONS": {}}
    configure_django(variant, url, same={}, other={"NAME": "postgres"}, lite=lite)
    from syncpoint.django import participant

    caller = Caller("django", connection, participant(name="ledger"))
    for check in (
        each_thread_and_child_uses_its_own_transaction,
        autocommit_is_rejected,
        commit_wakes_the_relay,
        alias_must_lead_to_outbox,
        first_send_counts_as_one_query,
        swallowed_server_error_runs_no_commit_hook,
        *CHECKS,
        error_in_atomic_has_advice_for_django,
        suspended_connection_is_refused_with_its_cause,
        driver_connection_of_alias_joins,
    ):
        run_blocking(check(caller, reset_database(url)))


if __name__ == "__main__":
    main(*sys.argv[1:])
