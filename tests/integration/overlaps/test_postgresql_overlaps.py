"""Every write path of the PostgreSQL log, held open while each other one runs."""

from __future__ import annotations

import asyncio
import math
from itertools import product

import pytest

from syncpoint.coordinator.log import open_log
from syncpoint.coordinator.members import keys
from syncpoint.coordinator.members.base import Heartbeat
from syncpoint.coordinator.stores.operations import Get, KVTransaction
from syncpoint.coordinator.stores.postgresql import sql
from syncpoint.coordinator.stores.postgresql.sql import StoreSQL
from tests.integration.overlaps import planted_bugs
from tests.integration.overlaps.checker import check_pairs
from tests.integration.overlaps.client import MEMBER
from tests.integration.overlaps.postgresql_log import BEFORE_COMMIT, client_urls, open_postgresql
from tests.integration.overlaps.scenarios import POSTGRESQL_SCENARIOS
from tests.support.waiting import until

READS = {"begin_read", "verify", "lock_reader"}
WRITE_PATHS = {name for name in vars(StoreSQL) if not name.startswith("_")} - READS
"""A new method of `StoreSQL` counts as a write path until it is listed in `READS`."""


@pytest.mark.parametrize("scenario", POSTGRESQL_SCENARIOS)
async def test_overlap_equals_a_serial_order(scenario, database):
    setup, operations = POSTGRESQL_SCENARIOS[scenario]
    async with open_postgresql(database) as log:
        report = await check_pairs(log, setup, product(operations, repeat=2))
    assert report.violations == []
    assert report.overlaps >= len(operations)


async def test_every_pair_of_write_paths_meets_in_a_scenario(database, monkeypatch):
    used = set()

    def record_calls(path, build):
        return lambda *arguments, **options: used.add(path) or build(*arguments, **options)

    for path in WRITE_PATHS:
        monkeypatch.setattr(StoreSQL, path, record_calls(path, getattr(StoreSQL, path)))
    pairs = set()
    async with open_postgresql(database) as log:
        empty = await log.read()
        for setup, operations in POSTGRESQL_SCENARIOS.values():
            await log.restore(empty)
            for operation in setup:
                await log.contender.run(operation)
            initial = await log.read()
            used.clear()
            for operation in operations:
                await log.restore(initial)
                await log.holder.run(operation)
            pairs.update(product(used, repeat=2))
    # The keys of members are apart from all others.
    expected = set(product(WRITE_PATHS - {"put_and_read"}, repeat=2))
    assert pairs == expected | {("put_and_read", "put_and_read")}


async def count_violations(database, scenario, held, contending):
    setup, operations = POSTGRESQL_SCENARIOS[scenario]
    assert {held, contending} <= set(operations)
    async with open_postgresql(database) as log:
        return len((await check_pairs(log, setup, [(held, contending)])).violations)


@pytest.mark.parametrize(
    ("path", "kind", "scenario", "held", "contending"),
    [
        ("put_if_absent", "shared", "decision", "commit", "raise_horizon"),
        ("insert_all", "shared", "decision", "commit_key", "raise_horizon"),
        ("insert_all", "exclusive", "key", "attempt", "commit_key"),
        ("insert_all", "exclusive", "key", "attempt_in_batch", "commit_key"),
        ("insert_all", "exclusive", "lock", "take_over_lock", "rival_take_over_lock"),
        ("begin_write", "shared", "lock", "commit_lock", "take_over_lock"),
        ("begin_write", "exclusive", "delegated", "answer_commit", "answer_abort"),
        ("begin_write", "global", "ended saga", "purge_saga", "commit_step"),
        ("delete", "shared", "unfinished", "freeze", "finish"),
        ("delete", "exclusive", "unfinished", "finish_first", "finish"),
        ("write", "shared", "decision", "colocated commit", "raise_horizon"),
        ("write", "exclusive", "key", "attempt", "colocated rival_key"),
        ("lock", "shared", "lock", "staged commit_lock", "take_over_lock"),
        ("lock", "exclusive", "key", "attempt", "staged rival_key"),
        ("begin_freeze", "exclusive", "decision", "freeze", "commit"),
    ],
)
async def test_planted_missing_lock_is_detected(
    path, kind, scenario, held, contending, database, monkeypatch
):
    planted_bugs.remove_locks(monkeypatch, path, kind)
    assert await count_violations(database, scenario, held, contending)


@pytest.mark.parametrize(
    ("path", "operation"),
    [
        ("insert_all", "commit_key"),
        ("apply_changes", "commit_lock"),
        ("insert", "staged commit_lock"),
    ],
)
@pytest.mark.parametrize("decision", ["commit", "abort"])
async def test_planted_upsert_is_detected(path, operation, decision, database, monkeypatch):
    planted_bugs.upsert(monkeypatch, path)
    assert await count_violations(database, "decision", decision, operation)


async def test_member_returns_after_its_fresh_heartbeat_is_deleted(database, monkeypatch):
    monkeypatch.setattr(keys, "WRITES_PER_KEY", math.inf)
    monkeypatch.setattr(sql, "LOCK_TIMEOUT_MS", 60_000)
    async with open_postgresql(database) as log:
        store = log.contender.operations.member_store
        _, member = open_log(client_urls(database, "holder")[0])
        _, observer = open_log(client_urls(database, "observer")[0])

        async def read_final_key():
            """Return the member's key once it has moved to where it is rewritten in place."""
            return (await store.get(Get(b"log/member/~0", b"log/member/~g"))).first

        await member.join(MEMBER, Heartbeat(clock_ms=1, count=1))
        try:
            await until(read_final_key)
            async with log.hold(BEFORE_COMMIT):
                await until(log.is_held)
                stale = await read_final_key()
                removal = KVTransaction(then=(keys.delete_if_unchanged(stale),))
                removing = asyncio.create_task(store.perform(removal))
                await until(log.is_blocked)
            assert (await removing).results[0].succeeded

            restored = await until(read_final_key)
            assert restored.created > stale.modified
            assert MEMBER in await until(observer.alive)
        finally:
            await member.leave()
