"""Attempts of idempotency keys share a request to the log, and still succeed or fail separately."""

from __future__ import annotations

import asyncio
from contextlib import asynccontextmanager

import psycopg
import pytest

from syncpoint import Coordinator
from syncpoint.coordinator.log.base import KEY_SPACE, KeyAttempt, KeyState
from syncpoint.coordinator.log.kv.store import claim_name
from syncpoint.coordinator.model import Claim
from tests.support.marks import long_except
from tests.support.round_trips import count_calls
from tests.support.servers.clusters import STORES, shared_log
from tests.support.servers.postgres import new_database
from tests.support.waiting import PATIENCE, until


@pytest.mark.parametrize("kind", long_except(STORES, "postgresql", "etcd"))
async def test_repeated_key_does_not_fail_its_batch(kind, request):
    coordinator = Coordinator(shared_log(kind, request), cluster="shop")
    await coordinator.open(sweep=False)
    try:
        engine = coordinator._require_engine()
        log = engine.log
        keys = ["earlier", "earlier", "twice", "twice", "a", "b", "c", "d"]
        attempts = [KeyAttempt(engine.ids.generate(), 1000, engine.member) for _ in keys]
        writes = (
            log.name_attempt(Claim(KEY_SPACE, key), attempt, None)
            for key, attempt in zip(keys, attempts, strict=True)
        )
        await next(writes)
        requests = count_calls(log._store, "write", "write_once")
        states = await asyncio.gather(*writes)
    finally:
        await coordinator.close()
    assert states == [KeyState(attempt=attempts[index]) for index in (0, 2, 2, 4, 5, 6, 7)]
    assert 0 < requests["write_once"] <= requests.total() < len(states)


@asynccontextmanager
async def lock_attempt(database, log, key):
    """Block the writes of one key's attempt with an uncommitted row."""
    name = log.layout.attempts.key(claim_name(Claim(KEY_SPACE, key)))
    async with await psycopg.AsyncConnection.connect(database) as holder:
        await holder.execute("INSERT INTO syncpoint.log VALUES (%s, '', 1, 1)", [name])
        yield
        await holder.rollback()


@pytest.mark.parametrize("is_cancelled", [False, True])
async def test_locked_key_does_not_fail_its_batch_or_stay_held(postgres_server, is_cancelled):
    database = new_database(postgres_server)
    coordinator = Coordinator(database, cluster="shop")
    ran = []

    async def order(key):
        async with coordinator.transaction(key=key, timeout=2 * PATIENCE):
            ran.append(key)

    async with coordinator, asyncio.timeout(PATIENCE):
        log = coordinator._require_engine().log

        async def read_attempt():
            return (await log.read_key(Claim(KEY_SPACE, "locked"))).attempt

        async with lock_attempt(database, log, "locked"):
            locked, *others = (asyncio.create_task(order(key)) for key in ("locked", "a", "b"))
            await asyncio.gather(*others)
            assert not locked.done()
            if is_cancelled:
                locked.cancel()
                await asyncio.wait([locked])
        await until(read_attempt)
        await (order("locked") if is_cancelled else locked)
    assert sorted(ran) == ["a", "b", "locked"]
