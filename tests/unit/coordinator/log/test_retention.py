"""Data is kept as long as its writer asked, whichever process purges it."""

from __future__ import annotations

import asyncio
import random
import secrets

import pytest

from syncpoint import AlreadyDecided, Coordinator, LogFull, LogUnavailable, Sagas, Settings
from syncpoint._operations.lra.manager import LRAManager, parse_run_id
from syncpoint._operations.lra.model import LRAOutcome
from syncpoint.coordinator.engine.recovery import housekeeping, sweeps
from syncpoint.coordinator.log.base import KEY_SPACE
from syncpoint.coordinator.log.memory import MemoryLog
from syncpoint.coordinator.log.retention import (
    METADATA_NAME,
    RetentionPeriod,
    find_expired_ranges,
    merge_periods,
)
from syncpoint.coordinator.model import Claim
from syncpoint.saga.journal.retention import build_tombstone, purge_sagas
from tests.support.virtual_time import virtual_clock

pytestmark = virtual_clock

HOUR = 3600
DAY = 24 * HOUR
SHORT = {"retention": 7, "key_retention": 10, "saga_retention": 10, "saga_id_retention": 20}


class Cluster:
    """Short-lived processes with different settings on one log."""

    def __init__(self):
        self.url = f"memory:{secrets.token_hex()}"

    def process(self, **settings):
        settings = Settings(**{"timeout": 3, "max_timeout": 3} | SHORT | settings)
        return Coordinator(self.url, cluster="shop", settings=settings)

    def worker(self, **settings):
        coordinator = self.process(**settings)
        sagas = Sagas(coordinator)

        @sagas.saga
        async def wait(seconds: int) -> None:
            await asyncio.sleep(seconds)

        return coordinator, wait

    async def purge_after(self, seconds):
        """Purge with the short settings, and return the log's state."""
        await asyncio.sleep(seconds)
        async with self.process() as purger:
            await commit(purger, None)  # the horizon does not pass the newest id
            await asyncio.sleep(sweeps.HOUSEKEEPING_SECONDS)
            await purger.recover()
            log = purger._require_engine().log
            await purge_sagas(purger, log, build_tombstone)
            return log.state


@pytest.fixture
def cluster():
    return Cluster()


async def commit(coordinator, key):
    async with coordinator.transaction(key=key) as transaction:
        return transaction.id


def has_key(state, key):
    return state.read_key(Claim(KEY_SPACE, key)).committed


@pytest.mark.parametrize("seconds", [DAY, 7 * DAY], ids=["default", "raised"])
async def test_key_is_kept_for_its_writers_retention(cluster, seconds):
    async with cluster.process(key_retention=seconds) as writer:
        await commit(writer, "order")
    await cluster.purge_after(seconds - 60)
    async with cluster.process() as redeployed:
        with pytest.raises(AlreadyDecided):
            await commit(redeployed, "order")
    assert not has_key(await cluster.purge_after(120), "order")


async def test_record_is_kept_for_its_writers_retention(cluster):
    async with cluster.process(retention=HOUR) as writer:
        await asyncio.sleep(100)  # longer than the first period
        written = await commit(writer, None)
    assert (await cluster.purge_after(HOUR - 20)).horizon <= written
    assert (await cluster.purge_after(120)).horizon > written


async def test_lock_is_kept_for_its_holders_retention(cluster):
    async with cluster.process(key_retention=DAY) as holder, holder.lock("job", ttl=600) as lock:
        state = await cluster.purge_after(30)
        assert state.read_key(lock._held_locks[0].claim).attempt is not None


async def test_lowered_retention_applies_to_new_data_only(cluster):
    long = {"key_retention": DAY, "saga_retention": DAY, "saga_id_retention": 2 * DAY}
    for name, settings in ("old", long), ("new", {}):
        coordinator, wait = cluster.worker(**settings)
        async with coordinator:
            await commit(coordinator, name)
            await wait.with_id(name)(0)
        state = await cluster.purge_after(HOUR)
        await asyncio.sleep(60)
    assert has_key(state, "old") and state.sagas.find("old")
    assert not (
        has_key(state, "new") or state.sagas.find("new") or state.sagas.find_forgotten("new")
    )
    assert (await cluster.purge_after(DAY)).sagas.find_forgotten("old")
    assert not (await cluster.purge_after(DAY)).sagas.find_forgotten("old")


async def test_saga_keeps_its_starters_retention_when_another_process_ends_it(cluster):
    starter, wait = cluster.worker(saga_retention=DAY)
    async with starter:
        await wait.with_id("slow").start(HOUR)
    await cluster.purge_after(2 * DAY)
    await asyncio.sleep(HOUR)
    successor, wait = cluster.worker()
    async with successor:
        await wait.with_id("slow")(HOUR)
    assert (await cluster.purge_after(DAY - 60)).sagas.find("slow")
    assert not (await cluster.purge_after(120)).sagas.find("slow")


async def test_saga_keeps_its_starters_retention_when_its_transaction_commits_late(cluster):
    starter = cluster.process(saga_retention=DAY, max_timeout=300, retention=700)
    sagas = Sagas(starter)
    purge = asyncio.create_task(cluster.purge_after(100))
    async with starter, starter.transaction(timeout=300):
        await sagas.enqueue("wait", {"seconds": 200}, id="late")
        await purge
    worker, wait = cluster.worker()
    async with worker:
        await wait.with_id("late")(200)
    assert (await cluster.purge_after(HOUR)).sagas.find("late")


async def test_saga_gets_the_default_retention_of_its_worker(cluster):
    starter, wait = cluster.worker()
    async with starter:
        await wait.with_id("slow").start(300)
    worker, _ = cluster.worker(saga_retention=Settings().saga_retention)
    async with worker:
        await asyncio.sleep(310)
    assert (await cluster.purge_after(HOUR)).sagas.find("slow").ended_ms


async def test_lra_is_kept_for_its_daemons_default_retention(cluster):
    async with cluster.process(saga_retention=Settings().saga_retention) as daemon:
        manager = LRAManager(daemon, caller=None)  # the action has no participant to call
        run = parse_run_id((await manager.begin("http://localhost", "shop", "", 0)).id)
        await manager.end(run, LRAOutcome.CLOSE)
    assert (await cluster.purge_after(DAY - 60)).sagas.find(run)
    assert not (await cluster.purge_after(120)).sagas.find(run)


async def test_expired_id_needs_no_space_for_a_tombstone(cluster):
    worker, wait = cluster.worker()
    async with worker:
        await wait.with_id("order")(0)
    await asyncio.sleep(HOUR)

    def refuse_tombstone(run, last):
        raise LogFull("no space")

    async with cluster.process() as purger:
        assert (
            await purge_sagas(purger, purger._require_engine().log, refuse_tombstone)
        ).sagas == 1


async def test_unused_default_does_not_prolong_keys(cluster):
    async with cluster.process() as writer:
        await commit(writer, "order")
    async with cluster.process(key_retention=Settings().key_retention) as script:
        await commit(script, None)
    assert not has_key(await cluster.purge_after(HOUR), "order")


async def test_periods_are_renewed_in_the_background_and_only_by_writers(cluster, monkeypatch):
    writers = []
    exchange = MemoryLog.exchange

    async def note_writer(log, name, value, expected):
        if name == METADATA_NAME:
            writers.append(asyncio.current_task())
        return await exchange(log, name, value, expected)

    monkeypatch.setattr(MemoryLog, "exchange", note_writer)
    async with cluster.process() as writer:
        writers.clear()
        await asyncio.sleep(100)
        assert not writers
        for number in range(100):
            await commit(writer, f"order {number}")
            await asyncio.sleep(1)
    assert 0 < len(writers) <= 4 and asyncio.current_task() not in writers


async def test_key_purge_continues_when_no_record_has_expired(cluster, monkeypatch):
    keys = [f"order {number}" for number in range(30)]
    async with cluster.process(key_retention=DAY) as writer:
        for key in keys:
            await commit(writer, key)
    await cluster.purge_after(HOUR)
    monkeypatch.setattr(housekeeping, "PAGE_SIZE", 3)
    state = await cluster.purge_after(DAY)
    assert not any(has_key(state, key) for key in keys)


async def test_shorten_releases_existing_data(cluster):
    async with cluster.process(key_retention=7 * DAY) as writer:
        await commit(writer, "order")
    async with cluster.process(key_retention=2 * HOUR) as operator:
        await operator._require_engine().retention.shorten()
    assert has_key(await cluster.purge_after(HOUR), "order")
    assert not has_key(await cluster.purge_after(2 * HOUR), "order")


async def test_damaged_periods_stop_purges_until_reset(cluster):
    async with cluster.process() as coordinator:
        engine = coordinator._require_engine()
        await engine.log.set_metadata(METADATA_NAME, "[{")
        with pytest.raises(LogUnavailable, match="shorten-retention"):
            await purge_sagas(coordinator, engine.log)
        await engine.retention.shorten()
        await purge_sagas(coordinator, engine.log)


async def test_expired_ranges_hold_exactly_the_unprotected_times():
    draw = random.Random(0).randrange
    for _ in range(500):
        periods = [RetentionPeriod("retention", draw(60), draw(60)) for _ in range(draw(5))]
        own = draw(60)
        ranges = find_expired_ranges(merge_periods(periods), own, 50)
        assert ranges[0].since_ms == 0
        assert [time for times in ranges for time in range(*times)] == [
            time
            for time in range(50 - own)
            if all(time >= p.until_ms or time + p.retention_ms < 50 for p in periods)
        ]
