"""Between turns only elected members sweep and scan. They finish and purge the others' work."""

from __future__ import annotations

import asyncio

import pytest

from syncpoint import Coordinator, Settings
from syncpoint.coordinator.log.base import scan_all_records
from syncpoint.coordinator.runtime.scheduling import (
    LONG_IDLE_TIMEOUT,
    SHORT_IDLE_TIMEOUT,
    IdleTimeout,
)
from syncpoint.participants.memory import Memory, MemoryStore
from tests.support.saga.ordering import Order, Shop
from tests.support.virtual_time import virtual_clock
from tests.support.waiting import until

pytestmark = virtual_clock


class CountingMemory(Memory):
    listings = 0

    async def recover(self):
        self.listings += 1
        return await super().recover()


def elect(coordinator: Coordinator, *parts: str) -> None:
    """Let a member hold only the duties whose names contain one of `parts`."""
    coordinator._require_engine().duties.holds = lambda name: any(part in name for part in parts)


def create_member(log: str, stores: list[MemoryStore], **settings: float):
    a, b = (CountingMemory(name, store) for name, store in zip("ab", stores, strict=True))
    return (
        Coordinator(log, cluster="shop", participants=[a, b], settings=Settings(**settings)),
        a,
        b,
    )


async def list_records(coordinator: Coordinator):
    log = coordinator._require_engine().log
    return [record async for record in scan_all_records(log, unfinished_only=False)]


async def test_member_lists_only_the_resource_that_it_is_elected_for() -> None:
    stores = [MemoryStore(), MemoryStore()]
    member, a, b = create_member("memory:elected one", stores)
    async with member:
        elect(member, stores[0].identity)
        await until(lambda: a.listings > 10)
        assert (b.listings, member._require_engine().swept) == (0, ("a",))


async def test_unelected_member_lists_participants_only_after_a_transaction(monkeypatch) -> None:
    monkeypatch.setattr("syncpoint.coordinator.members.duties.TURN_SECONDS", 3600.0)
    member, a, b = create_member("memory:elected none", [MemoryStore(), MemoryStore()])
    async with member:
        elect(member)
        await asyncio.sleep(40.25)  # a round during the transaction would cause a second listing
        assert (a.listings, member.latest_round) == (0, None)
        async with member.transaction():
            await a.put("key", 1)
            await b.put("key", 1)
        await asyncio.sleep(40)
        assert a.listings == 1
        assert (await member.recover()).clean and a.listings == 2


async def test_closing_member_gives_up_its_sweeps_before_it_waits_for_transactions() -> None:
    member, a, _ = create_member("memory:elected closing", [MemoryStore(), MemoryStore()])
    async with member:
        engine, heartbeats = member._require_engine(), []
        await until(lambda: a.listings)

        async def drain() -> None:
            heartbeats.append(engine.cluster.build_heartbeat())

        engine._drain = drain
    assert [(heartbeat.offers, heartbeat.sweeps) for heartbeat in heartbeats] == [((), ())]


async def test_daemon_has_duties_for_which_no_other_member_stands() -> None:
    stores = [MemoryStore(), MemoryStore()]
    (daemon, a, _), (other, *_) = (create_member("memory:elected daemon", stores) for _ in "12")
    async with other, daemon:
        daemon._recovery.always_sweeps = True
        await until(lambda: a.listings > 2)
        assert daemon._require_engine().duties.offered.isdisjoint(
            other._require_engine().duties.offered
        )


async def test_sweepers_of_one_participant_each_finish_a_transaction_over_both() -> None:
    log, stores = "memory:elected split", [MemoryStore(), MemoryStore()]
    (first, *_), (second, *_) = create_member(log, stores), create_member(log, stores)
    owner, a, b = create_member(log, stores, timeout=1, drain_timeout=1)

    async def refuse(branch):
        raise ConnectionError("down")

    async def transfer() -> None:
        async with owner.transaction():
            await a.put("key", 1)
            await b.put("key", 1)

    async with first, second:
        elect(first)
        elect(second)
        async with owner:
            a.commit = b.commit = refuse
            running = asyncio.create_task(transfer())
            await until(lambda: list_records(first))
        await asyncio.gather(running, return_exceptions=True)
        assert all(store.prepared for store in stores)
        elect(first, stores[0].identity)
        elect(second, stores[1].identity)

        async def is_finished() -> bool:
            return all(record.finished for record in await list_records(first))

        await until(is_finished)
        assert [store.committed for store in stores] == [{"key": 1}] * 2


async def test_idle_sweeper_raises_the_horizon_to_the_ids_of_others(monkeypatch) -> None:
    log, stores = "memory:elected horizon", [MemoryStore(), MemoryStore()]
    (sweeper, *_), (worker, *_) = create_member(log, stores), create_member(log, stores)
    bounds = []

    def record_bound(*, newest_seen, **_):
        bounds.append(newest_seen)
        return sweeper._require_engine().ids.horizon

    monkeypatch.setattr(
        "syncpoint.coordinator.engine.recovery.housekeeping.horizon_candidate", record_bound
    )
    async with sweeper, worker:
        elect(sweeper, "sweep")
        elect(worker)
        transaction = worker._require_engine().ids.generate()
        await until(lambda: transaction in bounds)


async def test_unelected_worker_does_not_scan_but_sees_a_cancellation(monkeypatch) -> None:
    shop = Shop("memory:elected sagas")
    shop.held["reserve"] = asyncio.Event()
    async with shop.coordinator:
        await asyncio.sleep(5)
        elect(shop.coordinator)
        host = shop.sagas._runtime.engine()
        monkeypatch.setattr(host.scanner, "_scan", lambda: pytest.fail("it has scanned"))
        handle = await shop.place_order.start(Order("ada"))
        await asyncio.sleep(5)
        (driver,) = host.drivers.values()
        entries = driver.machine.next_entry
        other = Shop("memory:elected sagas")
        async with other.coordinator:
            await other.sagas.handle(handle.id).cancel("not needed")
            await until(lambda: driver.machine.next_entry > entries)
        assert not host.tasks.running[0].done()
        shop.held["reserve"].set()


async def test_workers_with_other_saga_code_stand_in_another_election() -> None:
    shops = [Shop("memory:elected code") for _ in range(3)]

    @shops[2].sagas.saga
    async def added() -> None: ...

    duties = []
    for shop in shops:
        async with shop.coordinator:
            duties.append(shop.sagas._runtime.engine().election.name_duty("sagas"))
    assert duties[0] == duties[1] != duties[2]


async def test_idle_timeout_is_long_only_after_it_has_caused_a_reconnect() -> None:
    timeout = IdleTimeout()
    timeout.note_connect(0)
    assert timeout.seconds == SHORT_IDLE_TIMEOUT
    timeout.note_expiry(10)
    timeout.note_connect(20)
    assert timeout.seconds == LONG_IDLE_TIMEOUT
    timeout.note_expiry(100)
    timeout.note_connect(1000)
    assert timeout.seconds == SHORT_IDLE_TIMEOUT


@pytest.mark.parametrize(
    ("settings", "is_working", "seconds"),
    [({}, False, 60), ({}, True, 5), ({"retention": 200, "max_timeout": 60}, False, 20)],
)
async def test_purges_are_rarer_while_no_transaction_begins(settings, is_working, seconds) -> None:
    log = f"memory:elected purges {seconds}"
    member, a, _ = create_member(log, [MemoryStore(), MemoryStore()], **settings)
    times = set()
    async with member:
        for _ in range(70):
            await asyncio.sleep(1)
            times.add((await member._require_engine().log.resources())[0].swept_ms)
            if is_working:
                async with member.transaction():
                    await a.put("key", 1)
    *_, earlier, later = sorted(times)
    assert seconds - 1 <= (later - earlier) / 1000 <= seconds + 5


async def test_heartbeats_keep_their_full_interval_during_a_transaction(monkeypatch) -> None:
    member, a, _ = create_member("memory:elected heartbeats", [MemoryStore(), MemoryStore()])
    times = []

    async def send_slowly(heartbeat) -> None:
        times.append(asyncio.get_running_loop().time())
        await asyncio.sleep(0.1)

    async with member:
        monkeypatch.setattr(member._require_engine().members, "send_heartbeat", send_slowly)
        await asyncio.sleep(3)
        assert times[-1] - times[-2] == pytest.approx(0.5)
        async with member.transaction():
            await a.put("key", 1)
            await asyncio.sleep(3)
        assert times[-1] - times[-2] == pytest.approx(0.6)
