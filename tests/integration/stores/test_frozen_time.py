"""An application's test may freeze or move the time, without harming itself or later tests."""

from __future__ import annotations

import asyncio
import itertools
import time
from contextlib import ExitStack
from datetime import UTC, datetime, timedelta

import pytest
import time_machine

from syncpoint import Coordinator, Sagas, TransactionAborted
from syncpoint.coordinator.model import id_time_ms
from syncpoint.postgres import PostgreSQL
from tests.integration.stores.logs import new_log_url
from tests.support.frozen_time import freeze_time
from tests.support.marks import long_except
from tests.support.servers.postgres import query
from tests.support.waiting import until, until_blocking

DAYS = {"ahead": 400, "behind": -400}
CASES = itertools.product(["freezegun", "machine"], DAYS, ["ticks", "stands"], ["before", "after"])
SAMPLE = [
    "freezegun-ahead-stands-after",
    "freezegun-behind-ticks-before",
    "machine-ahead-ticks-before",
    "machine-behind-stands-after",
]

pytestmark = [
    pytest.mark.parametrize("case", long_except(["-".join(case) for case in CASES], *SAMPLE)),
    pytest.mark.parametrize("kind", long_except(["sqlite", "postgresql"], "sqlite")),
]


def move_time(case, **freezegun_options):
    target = datetime.now(UTC) + timedelta(days=DAYS[case.split("-")[1]])
    if "freezegun" in case:
        return freeze_time(target, tick="ticks" in case, **freezegun_options)
    return time_machine.travel(target, tick="ticks" in case)


def expect_heartbeat(coordinator):
    """Return a condition that holds after the next heartbeat."""
    cluster = coordinator._require_engine().cluster
    count = cluster._heartbeat_count
    return lambda: cluster._heartbeat_count > count


def test_blocking_transactions_commit_during_and_after_moved_time(kind, case, database, request):
    query(database, "DROP TABLE IF EXISTS offer")
    query(database, "CREATE TABLE offer (note text)")
    shop = PostgreSQL("shop", database)
    coordinator = Coordinator(new_log_url(kind, request), cluster="shop", participants=[shop])
    started_ms = time.time() * 1000

    def store(note):
        until_blocking(expect_heartbeat(coordinator))
        with coordinator.blocking.lock("offers"), coordinator.blocking.transaction() as transaction:
            shop.blocking.connection().execute("INSERT INTO offer VALUES (%s)", (note,))
            id_ms = id_time_ms(transaction.id)
        coordinator.blocking.run(coordinator.recover())
        return id_ms

    with ExitStack() as stack:
        stack.callback(coordinator.blocking.close)
        if "after" in case:
            coordinator.blocking.open()
        with move_time(case):
            if "before" in case:
                coordinator.blocking.open()
            id_ms = store("during")
        store("later")
        assert max(started_ms, id_time_ms(coordinator._require_engine().ids.horizon)) <= id_ms
        assert id_ms <= time.time() * 1000
    assert query(database, "TABLE offer") == [("during",), ("later",)]


async def test_sagas_locks_and_deadlines_work_during_and_after_moved_time(kind, case, request):
    coordinator = Coordinator(new_log_url(kind, request), cluster="shop")
    sagas = Sagas(coordinator)

    @sagas.step(harmless=True)
    async def double(number: int) -> int:
        return 2 * number

    @sagas.saga
    async def order(number: int) -> int:
        return await double(number)

    async def work():
        await until(expect_heartbeat(coordinator))
        async with coordinator.lock("offers", ttl=600), coordinator.transaction() as transaction:
            assert transaction.id
            with pytest.raises(TransactionAborted):
                await hang()
        assert await order(2) == 4
        await coordinator.recover()

    # timing: it never completes
    @coordinator.transactional(timeout=0.05, propagation="requires_new")
    async def hang():
        await asyncio.Event().wait()

    try:
        if "after" in case:
            await coordinator.open()
        with move_time(case, real_asyncio=True):
            if "before" in case:
                await coordinator.open()
            await work()
        await work()
    finally:
        await coordinator.close()
