"""Transactional ids are reused while processes die, pause and are wrongly considered dead."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from typing import Any

import pytest
from uuid_utils import uuid7

from syncpoint.coordinator.engine.participants import LogBackedMetadata
from syncpoint.coordinator.errors import LogUnavailable
from syncpoint.coordinator.log.base import UndecodableRecord, scan_all_records
from syncpoint.coordinator.model import Branch, BranchId, TransactionId, Verdict, Xid
from syncpoint.participants.kafka.client.cluster import ProducerIdAndEpoch
from syncpoint.participants.kafka.twophase import transactional_ids
from syncpoint.participants.kafka.twophase.completion import KafkaBranchCompleter
from syncpoint.participants.kafka.twophase.transactional_ids import (
    PooledTransactionalId,
    TransactionalIdPool,
)
from tests.support.participants.kafka.id_simulation import (
    MAX_TIMEOUT_MS,
    IdSimulation,
    SimulatedProcess,
)
from tests.support.virtual_time import VirtualLoop, virtual

SEEDS = 25
MAX_TEST_EPOCH = 6
"""So that producer ids change often."""
GENERATIONS, PROCESSES, CLIENTS, TRANSACTIONS = 2, 4, 2, 8


async def live(village: IdSimulation) -> None:
    """Start and kill processes, then let one recover everything that they left."""
    await village.open()

    async def work(process: SimulatedProcess) -> None:
        for _ in range(TRANSACTIONS):
            await process.transact()
            if village.random.random() < 0.2:
                await process.sweep(await village.alive())

    async def generation() -> None:
        process = village.start()
        clients = [asyncio.create_task(work(process)) for _ in range(CLIENTS)]
        await asyncio.wait(clients, timeout=village.random.random() * 4)
        process.lives = False
        for client in clients:
            client.cancel()
        for end in await asyncio.gather(*clients, return_exceptions=True):
            if isinstance(end, Exception):
                raise end

    for _ in range(GENERATIONS):
        await asyncio.gather(*(generation() for _ in range(PROCESSES)))
    await asyncio.sleep(2)  # all delayed messages have arrived
    heir = village.start()
    for _ in range(2):
        await heir.sweep(())
    for _ in range(TRANSACTIONS):
        await heir.transact()


async def check(village: IdSimulation) -> None:
    """Check that readers got exactly the committed records, once, and that ids were reused."""
    committed = set()
    async for record in scan_all_records(village.log, unfinished_only=False):
        assert not isinstance(record, UndecodableRecord)
        if record.decision.verdict is Verdict.COMMIT:
            committed.add(record.transaction)
    ended = village.broker.ended
    assert {whose for whose, is_committed in ended if is_committed} == committed
    assert set(ended.values()) == {1}
    assert not any(state.open for state in village.broker.ids.values())
    assert len(village.broker.ids) <= 4 * PROCESSES * CLIENTS


def run(seed: int, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(transactional_ids, "MAX_EPOCH", MAX_TEST_EPOCH)
    village = IdSimulation(seed, MAX_TEST_EPOCH)
    monkeypatch.setattr(transactional_ids.random, "shuffle", village.random.shuffle)
    numbers = iter(range(10**6))
    monkeypatch.setattr(
        transactional_ids.secrets, "token_hex", lambda size: f"{next(numbers):016x}"
    )

    async def main() -> None:
        await live(village)
        await check(village)

    with asyncio.Runner(loop_factory=VirtualLoop) as runner:
        runner.run(main())


@pytest.mark.parametrize("seed", range(SEEDS))
def test_every_transaction_completes_as_recorded(
    seed: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    run(seed, monkeypatch)


class ReliableCluster:
    """Processes with perfect failure detection."""

    def __init__(self, monkeypatch: pytest.MonkeyPatch) -> None:
        self.village = IdSimulation(0, MAX_TEST_EPOCH)
        monkeypatch.setattr(self.village.random, "random", lambda: 0.9)
        monkeypatch.setattr(self.village.broker, "pause", lambda seconds=0: asyncio.sleep(0.001))

    def new_xid(self, process: SimulatedProcess) -> Xid:
        transaction = TransactionId(str(uuid7()))
        return Xid(self.village.log_id, process.member, transaction, BranchId(uuid7().hex[:16]))

    async def take(self, process: SimulatedProcess) -> tuple[Xid, PooledTransactionalId, Branch]:
        """Return the branch as other members read it from the log."""
        xid = self.new_xid(process)
        taken = await process.ids.acquire(xid, MAX_TIMEOUT_MS, 5.0, None)
        assert taken is not None
        return xid, taken, await process.finisher.with_token(Branch(xid, "events"))

    async def begin(self, process: SimulatedProcess) -> tuple[Xid, Branch]:
        xid, taken, branch = await self.take(process)
        assert self.village.broker.write(taken.transactional_id, taken.producer, xid.transaction)
        return xid, branch


@virtual
async def test_new_member_is_not_considered_dead(monkeypatch: pytest.MonkeyPatch) -> None:
    cluster = ReliableCluster(monkeypatch)
    await cluster.village.open()
    first = cluster.village.start()
    await cluster.begin(first)  # it reads the live members
    xid, _ = await cluster.begin(cluster.village.start())
    await cluster.begin(first)
    assert (await cluster.village.log.read(xid.transaction)).record is None


@virtual
async def test_brokers_may_expire_idle_id(monkeypatch: pytest.MonkeyPatch) -> None:
    cluster = ReliableCluster(monkeypatch)
    await cluster.village.open()
    process = cluster.village.start()
    xid, branch = await cluster.begin(process)
    await process.finisher.rollback(branch)
    process.ids.release(xid.branch)
    await asyncio.sleep(8 * 86_400)
    cluster.village.broker.ids.clear()
    await cluster.begin(process)
    assert len(await cluster.village.log.read_metadata()) == 1


@virtual
async def test_late_completion_of_empty_branch_affects_no_other(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    cluster = ReliableCluster(monkeypatch)
    await cluster.village.open()
    process, other = cluster.village.start(), cluster.village.start()
    xid, _, branch = await cluster.take(process)
    process.ids.release(xid.branch, is_unused=True)
    await asyncio.sleep(1)
    later, _ = await cluster.begin(process)
    await other.finisher.rollback(branch)
    assert [state.open for state in cluster.village.broker.ids.values()] == [later.transaction]


@virtual
async def test_id_is_kept_after_unanswered_assignment(monkeypatch: pytest.MonkeyPatch) -> None:
    cluster = ReliableCluster(monkeypatch)
    await cluster.village.open()
    process = cluster.village.start()
    exchange = cluster.village.log.exchange

    async def lose_response(*arguments: Any) -> str:
        await exchange(*arguments)
        raise LogUnavailable("the response was lost")

    with monkeypatch.context() as patched, pytest.raises(LogUnavailable):
        patched.setattr(cluster.village.log, "exchange", lose_response)
        await cluster.take(process)
    await asyncio.sleep(1)
    await cluster.begin(process)
    assert len(cluster.village.broker.ids) == 1


async def _always(self: object, *arguments: Any, **options: Any) -> bool:
    return True


async def _keep_producer(
    self: TransactionalIdPool, transactional_id: str, producer: ProducerIdAndEpoch
) -> ProducerIdAndEpoch:
    return producer


async def _never(self: object, *arguments: Any, **options: Any) -> bool:
    return False


PLANTED: dict[str, tuple[type, str, Callable[..., Any]]] = {
    "an id is taken over before its branch has ended": (LogBackedMetadata, "has_ended", _always),
    "an id is taken over with the producer of the dead": (
        TransactionalIdPool,
        "_bump_epoch",
        _keep_producer,
    ),
    "nobody looks whether an id was given on": (KafkaBranchCompleter, "_is_reassigned", _never),
    "another process's assignment is taken for an unanswered write": (
        TransactionalIdPool,
        "_is_taken_over",
        lambda *arguments: False,
    ),
}


@pytest.mark.parametrize("name", PLANTED)
def test_planted_bug_is_found(name: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(*PLANTED[name])
    for seed in range(SEEDS):
        try:
            run(seed, monkeypatch)
        except Exception:
            return
    pytest.fail("no seed has found it")
