"""A clock that is a day ahead: the servers' clocks contain it, and an operator can repair a log."""

from __future__ import annotations

import asyncio
import secrets
import time

import pytest

from syncpoint import Coordinator, LogUnavailable, Sagas
from syncpoint._operations.cli.loader import ConfigOptions
from syncpoint._operations.cli.log import restored
from syncpoint.coordinator.engine.recovery.sweeps import RecoveryLoop
from syncpoint.coordinator.locks.acquire import build_renewal, ticket_after
from syncpoint.coordinator.log import open_log
from syncpoint.coordinator.log.base import BelowHorizon, KeyAttempt, Proposal, Recorded
from syncpoint.coordinator.model import ABORT, TransactionId, id_floor, id_time_ms
from syncpoint.coordinator.runtime.scheduling import now_ms
from syncpoint.postgres import PostgreSQL
from syncpoint.saga.journal.retention import purge_sagas
from tests.integration.stores.logs import LOGS, new_log_url
from tests.support.marks import long_except
from tests.support.system_clock import follow_patched_time
from tests.support.waiting import PATIENCE

DAY_MS = 86_400_000


def id_at(unix_ms):
    return TransactionId(id_floor(unix_ms)[:-4] + "abcd")


def set_clock_ahead(patch):
    follow_patched_time(patch)
    real_ns = time.time_ns
    patch.setattr(time, "time_ns", lambda: real_ns() + 2 * DAY_MS * 1_000_000)
    patch.setattr(time, "time", lambda: time.time_ns() / 1e9)
    patch.setattr(
        "syncpoint.coordinator.engine.ids.uuid7",
        lambda: id_floor(now_ms())[:-12] + secrets.token_hex(6),
    )


async def sweep_with_clock_ahead(url, participants, monkeypatch):
    with monkeypatch.context() as patch:
        set_clock_ahead(patch)
        async with Coordinator(url, cluster="shop", participants=participants) as coordinator:
            engine = coordinator._require_engine()
            engine.ids.newest = id_floor(now_ms())  # As after a transaction with that clock.
            await RecoveryLoop(engine, {}).sweep()
            return engine.ids.clock.now_ms()


@pytest.mark.long
@pytest.mark.parametrize("kind", ["postgresql", "paxos", "etcd"])
async def test_log_created_with_clock_ahead_is_usable(kind, request, monkeypatch):
    url = new_log_url(kind, request)
    timer_ms = await sweep_with_clock_ahead(url, [], monkeypatch)
    assert timer_ms < now_ms() + 60_000
    async with Coordinator(url, cluster="shop") as coordinator, coordinator.lock("x"):
        assert id_time_ms(coordinator._require_engine().ids.horizon) <= now_ms()


@pytest.mark.parametrize("kind", long_except(LOGS, "sqlite", "postgresql", "etcd", "consul"))
async def test_clock_ahead_deletes_nothing_early(kind, request, monkeypatch, postgres_server):
    url = new_log_url(kind, request)
    log, _ = open_log(url)
    await log.open()
    try:
        recent = id_at(now_ms() + 1)
        await log.propose(Proposal(recent, ABORT))
        await sweep_with_clock_ahead(url, [PostgreSQL("db", postgres_server.url())], monkeypatch)
        reading = await log.read(recent)
        assert reading.record is not None and reading.horizon < recent
    finally:
        await log.close()


@pytest.mark.parametrize("kind", LOGS)
async def test_repair_lowers_horizon_and_reopens_no_deleted_decision(kind, request, tmp_path):
    url = new_log_url(kind, request)
    log, _ = open_log(url)
    await log.open()
    horizon_ms = now_ms() + DAY_MS
    deleted, kept = id_at(now_ms() + 30_000), id_at(horizon_ms + 5)
    for transaction in (deleted, kept):
        await log.propose(Proposal(transaction, ABORT))
    await log.raise_horizon(id_floor(horizon_ms))
    assert await log.forget(10) == 1
    await log.close()
    async with Coordinator(url, cluster="shop") as coordinator:
        with pytest.raises(LogUnavailable, match="--clock-was-ahead"):
            coordinator._require_engine().ids.generate()

    config = tmp_path / "syncpoint.toml"
    config.write_text(f'cluster = "shop"\nlog = "{url}"\n')
    needs_flag = kind in ("sqlite", "consul", "zookeeper")
    assert await asyncio.to_thread(restored, ConfigOptions(config), needs_flag) == 0

    async with Coordinator(url, cluster="shop") as coordinator:
        engine = coordinator._require_engine()
        assert isinstance(await engine.log.propose(Proposal(deleted, ABORT)), BelowHorizon)
        assert (await engine.log.read(deleted)).horizon > deleted
        assert isinstance(await engine.log.propose(Proposal(kept, ABORT)), Recorded)
        assert (await engine.log.propose(Proposal(engine.ids.generate(), ABORT))).created
        async with coordinator.lock("x") as lock:
            assert lock.token > horizon_ms  # A fence table may hold a deleted lock's token.


async def test_sagas_are_kept_and_can_sleep_with_clock_ahead(request, monkeypatch):
    coordinator = Coordinator(new_log_url("postgresql", request), cluster="shop")
    sagas = Sagas(coordinator)

    @sagas.saga(name="nap")
    async def nap() -> None:
        await asyncio.sleep(0.01)  # timing: the durable timer under test

    async with coordinator:
        await nap.with_id("before")()
    set_clock_ahead(monkeypatch)
    async with coordinator:
        journal = sagas._runtime.engine().journal
        await purge_sagas(coordinator, journal)
        assert len((await journal.sagas(None, 10, unended_only=False)).runs) == 1
        assert sagas._runtime.engine().clock.now_ms() < now_ms() - DAY_MS
        await asyncio.wait_for(nap.with_id("after")(), PATIENCE)


def test_renewal_of_lock_with_future_ticket_is_visible_to_waiters():
    present = id_at(now_ms())
    held = KeyAttempt(ticket_after(present, id_at(now_ms() + DAY_MS)), 30_000, "a" * 16)
    assert build_renewal(held, present, 30_000, DAY_MS).timeout_ms > held.timeout_ms
