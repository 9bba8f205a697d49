"""Processes that use transactional ids again, on a coordinator that is a plain value.

`Broker` does what a broker does from `transaction.version` 2 on (KIP-890), and hands a request on a
second time when it likes, however late. Nobody knows for sure who lives.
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

from syncpoint.coordinator.engine.metadata import LogBackedMetadata
from syncpoint.coordinator.log.base import (
    CompletionMark,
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
from syncpoint.participants.kafka.twophase.transactional_ids import TransactionalIdPool

FOR_EVER_MS = 2**31 - 1
_END = struct.Struct(">qh?")


class State(msgspec.Struct):
    """What the coordinator knows of an id; `open` is whose records are in its transaction."""

    producer: ProducerIdAndEpoch
    before: int = -1
    state: str = "Empty"
    open: str = ""


class Broker:
    """In place of a `KafkaCluster`. `epoch_most` is the last epoch of a producer id."""

    request_timeout = 5.0

    def __init__(self, random: Random, epoch_most: int) -> None:
        self.ids: dict[str, State] = {}
        self.ended: Counter[tuple[str, bool]] = Counter()
        """How often the records of a transaction were committed, or aborted."""
        self._random = random
        self._epoch_most = epoch_most
        self._producers = 0
        self._late: set[asyncio.Task[None]] = set()

    async def pause(self, seconds: float = 0.05) -> None:
        await asyncio.sleep(self._random.random() * seconds)

    def write(self, transactional_id: str, producer: ProducerIdAndEpoch, whose: str) -> bool:
        """AddPartitionsToTxn and Produce: the records are part of what is open, or refused."""
        found = self.ids[transactional_id]
        if found.producer != producer:
            return False
        assert found.open in ("", whose), "records of two transactions are ended together"
        found.state, found.open = "Ongoing", whose
        return True

    def _new_producer(self) -> ProducerIdAndEpoch:
        self._producers += 1
        return ProducerIdAndEpoch(self._producers, 0)

    def end(
        self, name: str, producer_id: int, epoch: int, commit: bool
    ) -> tuple[int, ProducerIdAndEpoch]:
        """EndTxn v5: the code, and the producer that follows."""
        found = self.ids[name]
        now = found.producer
        overflowed = (found.before, epoch, now.epoch) == (producer_id, self._epoch_most, 0)
        is_repeated = found.state.startswith("Complete") and (now.epoch == epoch + 1 or overflowed)
        if now.producer_id != producer_id and not overflowed:
            return 49, now
        if not is_repeated and epoch != now.epoch:
            return 90, now
        if is_repeated:
            return (0 if commit == (found.state == "CompleteCommit") else 48), now
        if found.state != "Ongoing" and commit:
            return 48, now
        if found.open:
            self.ended[found.open, commit] += 1
        found.open, found.state = "", "CompleteCommit" if commit else "CompleteAbort"
        if epoch == self._epoch_most:
            found.before, found.producer = producer_id, self._new_producer()
        else:
            found.producer = ProducerIdAndEpoch(producer_id, epoch + 1)
        return 0, found.producer

    # What `Ids` and `Finisher` ask.

    async def features(self) -> Mapping[str, int]:
        return {"transaction.version": 2}

    async def init_producer_id(
        self, name: str, timeout_ms: int, seconds: float = 0
    ) -> ProducerIdAndEpoch:
        assert name not in self.ids, "a late copy would abort what is open"
        await self.pause()
        self.ids[name] = State(self._new_producer())
        await self.pause()
        return self.ids[name].producer

    async def describe(
        self, name: str, seconds: float | None = None
    ) -> TransactionDescription | None:
        await self.pause()
        found = self.ids.get(name)
        answer = found and TransactionDescription(found.state, found.producer, FOR_EVER_MS, 0, ())
        await self.pause()
        return answer

    async def request_coordinator(self, name: str, request: KafkaRequest, seconds: float = 0) -> Any:
        assert (request.codec.key, request.codec.version) == (26, 5)
        what = _END.unpack_from(request.content, request.content[0])
        await self.pause()
        code, producer = self.end(name, *what)
        if self._random.random() < 0.3:
            self._late.add(asyncio.create_task(self._again(name, *what)))
        await self.pause()
        return SimpleNamespace(
            error_code=code, producer_id=producer.producer_id, producer_epoch=producer.epoch
        )

    async def _again(self, name: str, *what: Any) -> None:
        await self.pause(1.0)
        self.end(name, *what)

    async def request_all_brokers(self, make_request: Any) -> list[Any]:
        await self.pause()
        states = [(name, each.producer.producer_id, each.state) for name, each in self.ids.items()]
        found = [each for each in states if each[2] == "Ongoing"]
        return [SimpleNamespace(error_code=0, transaction_states=found)]

    async def topic(self, name: str) -> Any:
        return SimpleNamespace(partitions=[0], leaders={0: 1})

    def leader(self, topic: str, partition: int) -> int:
        return 1

    def evict_coordinator(self, name: str) -> None:
        """Nothing is remembered."""


class Village:
    """All processes, living and dead, with their log; who counts as alive is a matter of luck."""

    def __init__(self, seed: int, epoch_most: int) -> None:
        self.random = Random(seed)
        self.broker = Broker(self.random, epoch_most)
        self.log = MemoryLog()
        self.processes: dict[MemberId, Process] = {}
        self.log_id = LogId("1" * 16)

    async def open(self) -> None:
        self.log_id = (await self.log.open()).id

    async def alive(self, *, promptly: bool = False) -> Mapping[MemberId, Heartbeat]:
        await self.broker.pause()
        return {
            member: Heartbeat(0, 1, reads_notes=True)
            for member, each in self.processes.items()
            if each.lives and self.random.random() > 0.3
        }

    def start(self) -> Process:
        return Process(self, MemberId(f"{len(self.processes):016x}"))


class _Notes(LogBackedMetadata):
    """Everything takes a while."""

    def __init__(self, village: Village) -> None:
        super().__init__(village.log, cast(Membership, village))
        self._village = village

    async def read(self) -> Mapping[str, str]:
        found = await super().read()
        await self._village.broker.pause()
        return found

    async def exchange(self, name: str, note: str, expected: str | None) -> str:
        await self._village.broker.pause()
        stands = await super().exchange(name, note, expected)
        await self._village.broker.pause()
        return stands


class Process:
    """One process, which makes transactions and sweeps."""

    def __init__(self, village: Village, member: MemberId) -> None:
        self.village = village
        self.member = member
        self.lives = True
        village.processes[member] = self
        cluster = cast(KafkaCluster, village.broker)
        binding = ParticipantBinding(village.log_id, member, "village", notes=_Notes(village))
        self.ids = TransactionalIdPool("events", cluster, binding)
        self.finisher = KafkaBranchCompleter("events", cluster, self.ids)

    async def transact(self) -> None:
        """One transaction, which may abort, and may lose its id to somebody else."""
        village, broker = self.village, self.village.broker
        transaction = TransactionId(str(uuid7()))
        branch_id = BranchId(f"{village.random.getrandbits(64):016x}")
        xid = Xid(village.log_id, self.member, transaction, branch_id)
        taken = await self.ids.acquire(xid, FOR_EVER_MS, 5.0, None)
        if taken is None:
            return
        name, producer = taken.transactional_id, taken.producer
        await self._hesitate()
        if village.random.random() < 0.2:  # it fails before anything is sent
            self.ids.release(branch_id, is_unused=True)
            return
        is_written = broker.write(name, producer, transaction)
        await self._hesitate()
        written = (WrittenRange("orders", 0, 0, 1),)
        token = KafkaBranchToken(producer.producer_id, producer.epoch, written, (), name)
        branch = Branch(xid, "events", token.encode())
        commits = False
        if is_written and village.random.random() < 0.8:
            answer = await village.log.propose(
                Proposal(transaction, Decision(Verdict.COMMIT, (branch,)))
            )
            assert isinstance(answer, Recorded)
            commits = answer.record.decision.verdict is Verdict.COMMIT
        await broker.pause(0.1)
        end = self.finisher.commit(branch, recent=True) if commits else None
        assert await (end or self.finisher.rollback(branch)) == FINISHED
        self.ids.release(branch_id)
        await broker.pause(0.5)  # marks are lazy
        if commits:
            await village.log.finish([CompletionMark(transaction, branch_id)])

    async def _hesitate(self) -> None:
        """Sometimes for so long that others may take it for dead."""
        await self.village.broker.pause(1.0 if self.village.random.random() < 0.2 else 0.1)

    async def sweep(self, living: Collection[MemberId]) -> None:
        """End what the dead have left, as recovery does."""
        log = self.village.log
        for branch in await self.finisher.recover(self.village.log_id):
            if branch.xid.member in living:
                continue
            answer = await log.propose(Proposal(branch.xid.transaction, ABORT))
            assert isinstance(answer, Recorded)
            named = {each.id: each for each in answer.record.decision.branches}
            if branch.id in named:
                await self._commit(named[branch.id])
            else:
                assert await self.finisher.rollback(branch) == FINISHED
        async for record in scan_all_records(log):
            assert not isinstance(record, UndecodableRecord)
            for branch in record.decision.branches:
                if branch.xid.member not in living:
                    await self._commit(branch)

    async def _commit(self, branch: Branch) -> None:
        assert await self.finisher.commit(branch, recent=True) == FINISHED
        await self.village.log.finish([CompletionMark(branch.xid.transaction, branch.id)])
