"""Simulate processes that reuse transactional ids against an in-memory transaction coordinator.

`FakeBroker` behaves like a broker with `transaction.version` 2 (KIP-890), and may deliver a request
a second time after any delay. Failure detection is unreliable. A write to the log may fail, and
still be applied, immediately or later.
"""

from __future__ import annotations

import asyncio
import struct
from collections import Counter
from collections.abc import Collection, Mapping
from random import Random
from types import SimpleNamespace
from typing import Any, cast

import msgspec
from uuid_utils import uuid7

from syncpoint.coordinator.engine.participants import LogBackedMetadata
from syncpoint.coordinator.errors import LogUnavailable
from syncpoint.coordinator.log.base import (
    CompletionRecord,
    Proposal,
    Recorded,
    UndecodableRecord,
    scan_all_records,
)
from syncpoint.coordinator.log.memory import MemoryLog
from syncpoint.coordinator.members.base import Heartbeat, Membership
from syncpoint.coordinator.model import (
    ABORT,
    FINISHED,
    Branch,
    BranchId,
    Decision,
    LogId,
    MemberId,
    TransactionId,
    Verdict,
    Xid,
)
from syncpoint.coordinator.participant import ParticipantBinding
from syncpoint.participants.kafka.client.cluster import (
    KafkaCluster,
    ProducerIdAndEpoch,
    TransactionDescription,
)
from syncpoint.participants.kafka.client.requests import KafkaRequest
from syncpoint.participants.kafka.twophase.completion import (
    KafkaBranchCompleter,
    KafkaBranchToken,
    WrittenRange,
)
from syncpoint.participants.kafka.twophase.transactional_ids import (
    IdAssignment,
    TransactionalIdPool,
)

MAX_TIMEOUT_MS = 2**31 - 1
_END = struct.Struct(">qh?")


class TransactionalIdState(msgspec.Struct):
    """The coordinator's state of an id. `open` is the transaction whose records are pending."""

    producer: ProducerIdAndEpoch
    before: int = -1
    state: str = "Empty"
    open: str = ""


class FakeBroker:
    """A stand-in for `KafkaCluster`. `epoch_most` is the last epoch of a producer id."""

    request_timeout = 5.0

    def __init__(self, random: Random, epoch_most: int) -> None:
        self.ids: dict[str, TransactionalIdState] = {}
        self.ended: Counter[tuple[str, bool]] = Counter()
        """The number of times that each transaction's records were committed or aborted."""
        self._random = random
        self._epoch_most = epoch_most
        self._producers = 0
        self._late: set[asyncio.Task[None]] = set()

    async def pause(self, seconds: float = 0.05) -> None:
        # timing: simulated latency, on the virtual clock
        await asyncio.sleep(self._random.random() * seconds)

    def write(self, transactional_id: str, producer: ProducerIdAndEpoch, transaction: str) -> bool:
        """Model AddPartitionsToTxn and Produce. Return False if the producer is fenced."""
        entry = self.ids[transactional_id]
        if entry.producer != producer:
            return False
        assert entry.open in ("", transaction), "records of two transactions are ended together"
        entry.state, entry.open = "Ongoing", transaction
        return True

    def _new_producer(self) -> ProducerIdAndEpoch:
        self._producers += 1
        return ProducerIdAndEpoch(self._producers, 0)

    def end(
        self, name: str, producer_id: int, epoch: int, commit: bool
    ) -> tuple[int, ProducerIdAndEpoch]:
        """Model EndTxn v5. Return the error code and the next producer id and epoch."""
        entry = self.ids[name]
        now = entry.producer
        overflowed = (entry.before, epoch, now.epoch) == (producer_id, self._epoch_most, 0)
        is_repeated = entry.state.startswith("Complete") and (now.epoch == epoch + 1 or overflowed)
        if now.producer_id != producer_id and not overflowed:
            return 49, now
        if not is_repeated and epoch != now.epoch:
            return 90, now
        if is_repeated:
            return (0 if commit == (entry.state == "CompleteCommit") else 48), now
        if entry.state != "Ongoing" and commit:
            return 48, now
        if entry.open:
            self.ended[entry.open, commit] += 1
        entry.open, entry.state = "", "CompleteCommit" if commit else "CompleteAbort"
        if epoch == self._epoch_most:
            entry.before, entry.producer = producer_id, self._new_producer()
        else:
            entry.producer = ProducerIdAndEpoch(producer_id, epoch + 1)
        return 0, entry.producer

    # The methods that `TransactionalIdPool` and `KafkaBranchCompleter` call.

    async def features(self) -> Mapping[str, int]:
        return {"transaction.version": 2}

    async def init_producer_id(
        self, name: str, timeout_ms: int, seconds: float = 0
    ) -> ProducerIdAndEpoch:
        assert name not in self.ids, "a late copy would abort what is open"
        await self.pause()
        self.ids[name] = TransactionalIdState(self._new_producer())
        await self.pause()
        return self.ids[name].producer

    async def describe(
        self, name: str, seconds: float | None = None
    ) -> TransactionDescription | None:
        await self.pause()
        entry = self.ids.get(name)
        result = entry and TransactionDescription(
            entry.state, entry.producer, MAX_TIMEOUT_MS, 0, ()
        )
        await self.pause()
        return result

    async def request_coordinator(
        self, name: str, request: KafkaRequest, seconds: float = 0
    ) -> Any:
        assert (request.codec.key, request.codec.version) == (26, 5)
        arguments = _END.unpack_from(request.content, request.content[0])
        await self.pause()
        code, producer = self.end(name, *arguments)
        if self._random.random() < 0.3:
            self._late.add(asyncio.create_task(self._again(name, *arguments)))
        await self.pause()
        return SimpleNamespace(
            error_code=code, producer_id=producer.producer_id, producer_epoch=producer.epoch
        )

    async def _again(self, name: str, *arguments: Any) -> None:
        await self.pause(1.0)
        self.end(name, *arguments)

    async def request_all_brokers(self, make_request: Any) -> list[Any]:
        await self.pause()
        states = [
            (name, entry.producer.producer_id, entry.state) for name, entry in self.ids.items()
        ]
        ongoing = [entry for entry in states if entry[2] == "Ongoing"]
        return [SimpleNamespace(error_code=0, transaction_states=ongoing)]

    async def topic(self, name: str) -> Any:
        return SimpleNamespace(partitions=[0], leaders={0: 1})

    def leader(self, topic: str, partition: int) -> int:
        return 1

    def evict_coordinator(self, name: str) -> None:
        """Do nothing: no coordinator is cached."""


class IdSimulation:
    """All processes, live and dead, and their log. Live ones are sometimes reported as dead."""

    def __init__(self, seed: int, epoch_most: int) -> None:
        self.random = Random(seed)
        self.broker = FakeBroker(self.random, epoch_most)
        self.log = MemoryLog()
        self.processes: dict[MemberId, SimulatedProcess] = {}
        self.producers: set[ProducerIdAndEpoch] = set()
        """The producers that branches have acquired."""
        self.log_id = LogId("1" * 16)

    async def open(self) -> None:
        self.log_id = (await self.log.open()).id

    async def alive(self, *, promptly: bool = False) -> Mapping[MemberId, Heartbeat]:
        await self.broker.pause()
        return {
            member: Heartbeat(0, 1, reads_metadata=True)
            for member, process in self.processes.items()
            if process.lives and self.random.random() > 0.3
        }

    def start(self) -> SimulatedProcess:
        return SimulatedProcess(self, MemberId(f"{len(self.processes):016x}"))


class _SlowMetadata(LogBackedMetadata):
    """Participant metadata with random delays and failed writes."""

    def __init__(self, simulation: IdSimulation) -> None:
        super().__init__(simulation.log, cast(Membership, simulation))
        self._village = simulation
        self._late: set[asyncio.Task[None]] = set()

    async def read(self) -> Mapping[str, str]:
        notes = await super().read()
        await self._village.broker.pause()
        return notes

    async def exchange(self, name: str, note: str, expected: str | None) -> str:
        await self._village.broker.pause()
        fault = self._village.random.random()
        if fault < 0.05:
            self._late.add(asyncio.create_task(self._exchange_late(name, note, expected)))
        if fault < 0.1:
            raise LogUnavailable("the request has not arrived")
        stored = await super().exchange(name, note, expected)
        if stored == note and expected is not None:
            await self._check_replacement(expected, note)
        await self._village.broker.pause()
        if fault < 0.15:
            raise LogUnavailable("the response was lost")
        return stored

    async def _check_replacement(self, old: str, new: str) -> None:
        before, after = (msgspec.json.decode(note, type=IdAssignment).branch for note in (old, new))
        if before.member != after.member:
            assert await self.has_ended(before, abort=False), "a running branch has lost its id"

    async def _exchange_late(self, name: str, note: str, expected: str | None) -> None:
        await self._village.broker.pause(1.0)
        await super().exchange(name, note, expected)


class SimulatedProcess:
    """A process that runs transactions and sweeps."""

    def __init__(self, simulation: IdSimulation, member: MemberId) -> None:
        self.village = simulation
        self.member = member
        self.lives = True
        simulation.processes[member] = self
        cluster = cast(KafkaCluster, simulation.broker)
        binding = ParticipantBinding(
            simulation.log_id, member, "village", notes=_SlowMetadata(simulation)
        )
        self.ids = TransactionalIdPool("events", cluster, binding)
        self.finisher = KafkaBranchCompleter("events", cluster, self.ids)

    async def transact(self) -> None:
        """Run one transaction, which may abort or lose its id to another process."""
        simulation, broker = self.village, self.village.broker
        transaction = TransactionId(str(uuid7()))
        branch_id = BranchId(f"{simulation.random.getrandbits(64):016x}")
        xid = Xid(simulation.log_id, self.member, transaction, branch_id)
        try:
            taken = await self.ids.acquire(xid, MAX_TIMEOUT_MS, 5.0, None)
        except LogUnavailable:
            await broker.pause(1.0)  # the outage, during which others may take over the id
            return
        if taken is None:
            return
        name, producer = taken.transactional_id, taken.producer
        assert producer not in simulation.producers, "two branches share a producer"
        simulation.producers.add(producer)
        await self._hesitate()
        if simulation.random.random() < 0.2:  # it fails before anything is sent
            self.ids.release(branch_id, is_unused=True)
            return
        is_written = broker.write(name, producer, transaction)
        await self._hesitate()
        written = (WrittenRange("orders", 0, 0, 1),)
        token = KafkaBranchToken(producer.producer_id, producer.epoch, written, (), name)
        branch = Branch(xid, "events", token.encode())
        commits = False
        if is_written and simulation.random.random() < 0.8:
            result = await simulation.log.propose(
                Proposal(transaction, Decision(Verdict.COMMIT, (branch,)))
            )
            assert isinstance(result, Recorded)
            commits = result.record.decision.verdict is Verdict.COMMIT
        await broker.pause(0.1)
        end = self.finisher.commit(branch, recent=True) if commits else None
        assert await (end or self.finisher.rollback(branch)) == FINISHED
        self.ids.release(branch_id)
        await broker.pause(0.5)  # completion records are written lazily
        if commits:
            await simulation.log.finish([CompletionRecord(transaction, branch_id)])

    async def _hesitate(self) -> None:
        """Sleep, sometimes long enough for other processes to presume this one dead."""
        await self.village.broker.pause(1.0 if self.village.random.random() < 0.2 else 0.1)

    async def sweep(self, live_members: Collection[MemberId]) -> None:
        """Complete the branches of dead members, as recovery does."""
        log = self.village.log
        for branch in await self.finisher.recover(self.village.log_id):
            if branch.xid.member in live_members:
                continue
            result = await log.propose(Proposal(branch.xid.transaction, ABORT))
            assert isinstance(result, Recorded)
            named = {decided.id: decided for decided in result.record.decision.branches}
            if branch.id in named:
                await self._commit(named[branch.id])
            else:
                assert await self.finisher.rollback(branch) == FINISHED
        async for record in scan_all_records(log):
            assert not isinstance(record, UndecodableRecord)
            for branch in record.decision.branches:
                if branch.xid.member not in live_members:
                    await self._commit(branch)

    async def _commit(self, branch: Branch) -> None:
        assert await self.finisher.commit(branch, recent=True) == FINISHED
        await self.village.log.finish([CompletionRecord(branch.xid.transaction, branch.id)])
