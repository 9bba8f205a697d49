"""Hold back a partition's records until the rows of the commits before them are visible.

A record waits for the transaction that sent it, and for those that handled its predecessors. Both
are in the decision log before Kafka commits. Their Kafka tokens list the partitions that they wrote
to, and those whose offsets they committed.

A record's header only saves a scan of the log, if the token of the transaction that it names
confirms it. The header may be malformed, forwarded, from another log or, in a batch, missing.

A scan visits every key that an old snapshot keeps, and no age rules out a late commit. It is left
out while all of the log's participants reach this cluster through an outbox, whose relay waits
instead. A participant registers before its first transaction, so a check after the fetch finds it.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Sequence
from contextlib import suppress

from aiokafka import TopicPartition
from aiokafka.structs import ConsumerRecord

from syncpoint.coordinator.engine.engine import TransactionEngine
from syncpoint.coordinator.errors import ProtocolError
from syncpoint.coordinator.log.base import DecisionRecord, RecordUnreadable, scan_all_records
from syncpoint.coordinator.log.directory import read_identities
from syncpoint.coordinator.model import Branch, TransactionId, parse_transaction_id
from syncpoint.coordinator.runtime.scheduling import run_together

from ..participant import Kafka
from ..producer.producer import TRANSACTION_HEADER
from ..producer.state import UNKNOWN_OFFSET
from ..twophase.completion import KafkaBranchToken, WrittenRange
from .shared_reads import SharedReads

COMMIT_WAIT_SECONDS = 0.05
"""How long a fetch waits for all of its senders, so that healthy commits do not split a batch."""


class PartitionWaits:
    """The commits that one partition waits for. Looking them up raises `LogUnavailable`."""

    def __init__(
        self,
        get_engine: Callable[[], TransactionEngine],
        kafka: Kafka,
        shared: SharedReads,
        partition: TopicPartition,
    ) -> None:
        self._get_engine = get_engine
        self._kafka = kafka
        self._shared = shared
        self._partition = partition
        self._has_direct_participant = False
        self._has_read_registered = False
        self._first_offsets: dict[TransactionId, int] = {}
        """The first offset that waits for each commit."""

    @property
    def first_offset(self) -> float:
        """The first offset that must not be handled yet, or infinity."""
        return min(self._first_offsets.values(), default=math.inf)

    def add_commit(self, transaction: TransactionId) -> None:
        """Make all further records wait for a commit."""
        self._first_offsets[transaction] = 0

    @staticmethod
    async def add_group_commits(partitions: Sequence[PartitionWaits], group: str) -> None:
        """Add a group's unfinished commits in these partitions, once their offsets are stable."""
        for commit in await partitions[0]._scan_unfinished():
            for branch, token in _decode_tokens(commit):
                for waits in partitions:
                    is_predecessor = token.may_commit_offset(group, waits._partition)
                    if is_predecessor and await waits._may_be_in_cluster(branch):
                        waits.add_commit(commit.transaction)

    async def add_senders(self, records: Sequence[ConsumerRecord]) -> None:
        """Add the unfinished commits that may have sent these records, and wait briefly."""
        if not records:
            return
        sender = await self._read_named_sender(records)
        commits = {}
        offsets: dict[TransactionId, int] = {}
        for commit in [sender] if sender else await self._scan_unfinished():
            for written in await self._find_ranges(commit):
                # Only the start is certain, since other senders' records may lie in between.
                if written.offset <= offsets.get(commit.transaction, records[-1].offset):
                    commits[commit.transaction] = commit
                    offsets[commit.transaction] = written.offset
        visibility = self._get_engine().visibility
        for transaction in await visibility.wait(commits, COMMIT_WAIT_SECONDS, records=commits):
            self._first_offsets.setdefault(transaction, offsets[transaction])

    async def wait(self, offset: int, seconds: float) -> None:
        """Wait up to `seconds` for the commits that precede the record at `offset`."""
        awaited = {each for each, first in self._first_offsets.items() if first <= offset}
        for transaction in awaited - await self._get_engine().visibility.wait(awaited, seconds):
            del self._first_offsets[transaction]

    async def _read_named_sender(self, records: Sequence[ConsumerRecord]) -> DecisionRecord | None:
        """Return the commit that all headers name, if it wrote to these offsets."""
        transaction, *others = set(map(_parse_header, records))
        if transaction is None or others:
            return None
        commit = None
        with suppress(RecordUnreadable):
            commit = (await self._get_engine().log.read(transaction)).record
        for written in await self._find_ranges(commit) if commit else ():
            end = written.offset + written.count
            if UNKNOWN_OFFSET < written.offset <= records[0].offset and records[-1].offset < end:
                return commit
        return None

    async def _scan_unfinished(self) -> list[DecisionRecord]:
        engine = self._get_engine()
        if not self._has_direct_participant:
            if not await self._finds_direct_participant(engine):
                return []
            self._has_direct_participant = True
        records = scan_all_records(engine.log)
        return [record async for record in records if isinstance(record, DecisionRecord)]

    async def _finds_direct_participant(self, engine: TransactionEngine) -> bool:
        cluster = await self._kafka._connect_cluster()
        if self._has_read_registered:
            return cluster.identity in await self._shared.read(_read_identities, engine)
        # Only resources that predate the directory are missing from it, so one read finds them all.
        listed, registered = await run_together(
            self._shared.read(_read_identities, engine), self._shared.read(_read_registered, engine)
        )
        self._has_read_registered = True
        return cluster.identity in listed | registered

    async def _find_ranges(self, commit: DecisionRecord) -> list[WrittenRange]:
        return [
            written
            for branch, token in _decode_tokens(commit)
            for written in token.written
            if (written.topic, written.partition) == self._partition
            and await self._may_be_in_cluster(branch)
        ]

    async def _may_be_in_cluster(self, branch: Branch) -> bool:
        """Compare identities, since another service may have another name for the cluster."""
        locator = self._get_engine().locator
        await locator.load_members([(branch.participant, branch.xid.member)])
        resource = locator.find_resource(branch)
        cluster = await self._kafka._connect_cluster()  # an outbox has its database's identity
        return resource is None or resource.identity == cluster.identity


async def _read_identities(engine: TransactionEngine) -> set[str]:
    """Take the engine, since an application's own log need not be hashable."""
    return await read_identities(engine.log)


async def _read_registered(engine: TransactionEngine) -> set[str]:
    return {resource.identity for resource in await engine.log.resources()}


def _parse_header(record: ConsumerRecord) -> TransactionId | None:
    # The last one, because a sender's own header follows those that it forwards.
    value = dict(record.headers).get(TRANSACTION_HEADER) or b""
    try:
        return parse_transaction_id(value.decode())
    except ValueError:
        return None


def _decode_tokens(commit: DecisionRecord) -> list[tuple[Branch, KafkaBranchToken]]:
    tokens = []
    for branch in commit.decision.named:
        with suppress(ProtocolError):  # the token of another kind of participant
            if token := KafkaBranchToken.decode(branch.token):
                tokens.append((branch, token))
    return tokens
