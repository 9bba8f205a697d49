"""A log whose etcd is full: no transaction starts, nothing is lost, and purging continues."""

from __future__ import annotations

import asyncio
from collections.abc import Iterator
from typing import Any

import pytest

from syncpoint import Coordinator
from syncpoint.coordinator.embedded.etcd import OLD, QUICK, EmbeddedEtcd
from syncpoint.coordinator.errors import LogFull, LogUnavailable
from syncpoint.coordinator.log.base import Log, Proposal
from syncpoint.coordinator.log.etcd import EtcdLog
from syncpoint.coordinator.log.kv.store import LogStore
from syncpoint.coordinator.stores.etcd.messages import EtcdURL
from syncpoint.coordinator.stores.operations import Delete, KVTransaction, Put
from syncpoint.participants.memory import Memory
from tests.integration.conformance.journal_suite import create_finished_saga
from tests.integration.conformance.journal_suite_commits import make_tombstone
from tests.integration.conformance.log_suite import LogHarness, assert_recorded, finish_all
from tests.support.servers.etcd import connected, free_space, new_prefix
from tests.support.waiting import until
from tests.unit.scripted import FAST_SETTINGS

QUOTA = 2 << 20
LARGE = bytes(60_000)


@pytest.fixture(scope="module")
def small_etcd() -> Iterator[EmbeddedEtcd]:
    settings = {**QUICK, "quota-backend-bytes": str(QUOTA)}
    with EmbeddedEtcd(1, settings, version=OLD) as etcd:
        yield etcd


async def fill(log: Log, harness: LogHarness) -> bool:
    """Propose large commits until far over the quota; return whether one raised `LogFull`.

    etcd notices its size a tenth of a second late.
    """
    taken = 0
    while taken < 8 * QUOTA:
        ids = [harness.draw() for _ in range(8)]
        proposals = [
            Proposal(transaction, harness.commit(transaction, "a"), attachment=LARGE)
            for transaction in ids
        ]
        results = await asyncio.gather(*map(log.propose, proposals), return_exceptions=True)
        if any(isinstance(result, LogFull) for result in results):
            return True
        assert all(assert_recorded(result).created for result in results)
        taken += len(ids) * len(LARGE)
    return False


@pytest.mark.parametrize("uncounted", [False, True])
async def test_batched_decisions_count_against_quota(
    uncounted: bool, small_etcd: EmbeddedEtcd, monkeypatch: pytest.MonkeyPatch
) -> None:
    """This etcd version ignores nested transactions for the quota, so the log must compensate."""
    harness = LogHarness(lambda: EtcdLog(EtcdURL.parse(small_etcd.url("shop"))))
    log = await harness.open()
    write = LogStore._write

    async def silent(self: LogStore, *arguments: Any, **options: Any) -> Any:
        return await write(self, *arguments, **options | {"adds": False})

    if uncounted:
        monkeypatch.setattr(LogStore, "_write", silent)
    assert await fill(log, harness) is not uncounted
    monkeypatch.undo()
    await harness.close()
    async with connected(small_etcd.url("shop")) as client:
        deleted = await client.perform(KVTransaction(then=(Delete(b"shop/", b"shop0"),)))
        await free_space(small_etcd[0], deleted.revision)


async def test_full_log_purges_below_horizon(small_etcd: EmbeddedEtcd) -> None:
    harness = LogHarness(lambda: EtcdLog(EtcdURL.parse(small_etcd.url("shop"))))
    log = await harness.open()
    await create_finished_saga(harness, log, "order-42", 10)
    transaction = harness.draw()
    decision = harness.commit(transaction, "orders")
    await log.propose(Proposal(transaction, decision, attachment=LARGE))
    await finish_all(log, decision)
    horizon = await log.raise_horizon(harness.draw())
    await log.register("orders", "system 7", 0)
    assert await fill(log, harness)
    with pytest.raises(LogFull, match="etcdctl alarm disarm"):
        await log.register("stock", "system 8", 0)
    await log.swept("orders", harness.draw(), 1)
    assert await log.raise_horizon(harness.draw()) == horizon
    assert await log.forget(10) == 1
    with pytest.raises(LogFull):
        await log.forget_sagas(10, ended_before_ms=11, keep=make_tombstone)
    assert await log.find_saga("order-42"), "its id stays reserved until a tombstone fits"
    assert await log.forget_sagas(10, ended_before_ms=11, keep=lambda run, last: None) == 1
    full = harness.draw()
    with pytest.raises(LogFull):
        await log.propose(Proposal(full, harness.commit(full, "orders")))
    async with connected(small_etcd.url("shop")) as client:
        deleted = await client.perform(
            KVTransaction(then=(Delete(b"shop/record/", b"shop/record0"),))
        )
        await free_space(small_etcd[0], deleted.revision)
    assert assert_recorded(
        await log.propose(Proposal(full, harness.commit(full, "orders")))
    ).created
    await harness.close()


async def test_full_log_delays_running_transactions_and_rejects_new_ones(
    small_etcd: EmbeddedEtcd,
) -> None:
    a, b = Memory("a"), Memory("b")
    url = small_etcd.url(new_prefix())
    coordinator = Coordinator(url, cluster="shop", participants=[a, b], settings=FAST_SETTINGS)
    async with connected(small_etcd.url("others")) as client, coordinator:
        may_commit = asyncio.Event()

        async def transfer() -> None:
            async with coordinator.transaction(timeout=FAST_SETTINGS.max_timeout):
                await a.put("alice", 1)
                await b.put("bob", 1)
                await may_commit.wait()

        transferring = asyncio.ensure_future(transfer())
        with pytest.raises(LogUnavailable):
            for number in range(2_000):  # it notices late that it is full
                await client.perform(KVTransaction(then=(Put(b"others/%d" % number, LARGE),)))
        await until(
            lambda: isinstance(coordinator._require_engine().cluster.heartbeat_error, LogFull)
        )
        with pytest.raises(LogFull, match="no transaction can begin"):
            await transfer()
        may_commit.set()
        await until(lambda: a.store.prepared and b.store.prepared)
        assert not transferring.done()
        deleted = await client.perform(KVTransaction(then=(Delete(b"others/", b"others0"),)))
        await free_space(small_etcd[0], deleted.revision)
        await transferring
        assert (a.committed, b.committed) == ({"alice": 1}, {"bob": 1})
