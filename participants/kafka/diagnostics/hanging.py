"""Detect and repair hanging transactions, whose missing marker blocks consumers indefinitely.

Here a *coordinator* is the broker that manages a transactional id, and a *marker* is the commit or
abort record that it writes to each partition of a transaction.

A coordinator may complete a transaction without writing its marker to a partition, as Kafka 4.4
does when the partition briefly has no leader (KAFKA-20734). The partition then treats it as open
forever. Like `kafka-transactions.sh find-hanging` (KIP-664), this compares partitions with
coordinators. It reports a transaction only if its coordinator shows it as finished, because brokers
omit ids that the principal may not describe.

A marker ends all open records of a producer id, and a pooled id keeps its producer id. It is
therefore written only if the first and the last open record have the same epoch, and the outcome of
that epoch is known. It carries that epoch, so the leader refuses it if a later transaction has
written to the partition in the meantime.

A late copy of a resent request can also stay open. It follows the marker of
its single-use id, so it belongs to no transaction, and is aborted whatever the decision was.
"""

from __future__ import annotations

import asyncio
import struct
from collections.abc import Callable, Collection, Coroutine, Iterator, Mapping, Sequence
from contextlib import suppress
from typing import Any

import msgspec

from syncpoint.coordinator.log.base import DecisionRecord, Log, scan_all_records
from syncpoint.coordinator.log.incidents import LOST_MARKER, MARKER_WRITTEN
from syncpoint.coordinator.model import Verdict, Xid
from syncpoint.coordinator.participant import Finding, Level
from syncpoint.coordinator.time_format import pluralize

from ..client import requests, schemas
from ..client.cluster import KafkaUnavailable, ProducerIdAndEpoch, RequestRefused, TopicPartition
from ..client.failures import RequestUnsupported
from ..client.requests import KafkaErrorCode, KafkaRequest, all_topics_metadata, format_error_code
from ..client.responses import FENCE_TIMEOUT_MS, is_late_write
from ..config import KafkaConnectionConfig
from ..resource_manager import KafkaResourceManager
from ..twophase.completion import KafkaBranchToken, placeholder_xid
from ..twophase.transactional_ids import DIRECT_ID_PREFIX
from .formatting import MAX_NAMES
from .show import fetch_leader

type SendRequest[Broker] = Callable[[Broker, KafkaRequest], Coroutine[Any, Any, Any]]

_FINISHED_STATES = ("Empty", "CompleteCommit", "CompleteAbort")
_BATCH_PRODUCER = struct.Struct(">q35xqh")
"""The base offset, producer id and epoch in the header of a record batch."""


class HangingTransaction(msgspec.Struct, frozen=True):
    """A finished transaction that still blocks a partition's consumers at `start_offset`.

    `producer` wrote the last open record. `verdict` is the outcome of its transaction, if the
    coordinator still shows it. `state` may belong to a later transaction of the id. If `is_late`,
    the open records arrived after the transaction had ended, and `verdict` is to abort them.
    """

    topic: str
    partition: int
    start_offset: int
    transactional_id: str
    state: str
    producer: ProducerIdAndEpoch = ProducerIdAndEpoch(-1, -1)
    coordinator_epoch: int = 0
    verdict: Verdict | None = None
    is_late: bool = False

    def abort_command(self, servers: str) -> str:
        return (
            f"kafka-transactions.sh --bootstrap-server {servers} abort --topic {self.topic} "
            f"--partition {self.partition} --start-offset {self.start_offset}"
        )


async def find_hanging_transactions[Broker](
    send: SendRequest[Broker],
    leaders: Mapping[TopicPartition, Broker],
    brokers: Collection[Broker],
    prefix: str = "",
) -> list[HangingTransaction]:
    """Find the hanging transactions of ids with `prefix`, skipping unauthorized partitions.

    Markers are written before a transaction is reported complete, or the next one begins. One that
    is open in a partition both before and after that report has therefore lost its marker.
    """
    try:
        before = await _open_transactions(send, await _blocked_partitions(send, leaders))
    except RequestUnsupported:
        return []  # `syncpoint check` names the request
    ids = await _describe_ids(send, brokers, {key[1].producer_id for key in before}, prefix)
    suspects = {}
    for key, coordinator_epoch in before.items():
        partition, producer, start = key
        if producer.producer_id not in ids:
            continue
        name, state, timeout_ms, epoch = ids[producer.producer_id]
        if Xid.parse(name) is not None and is_late_write(coordinator_epoch, start):
            suspects[key] = HangingTransaction(
                *partition, start, name, state, producer, coordinator_epoch, Verdict.ABORT, True
            )
        elif state in _FINISHED_STATES or (state == "Ongoing" and epoch > producer.epoch):
            verdict = infer_verdict(name, state, timeout_ms, epoch - producer.epoch)
            suspects[key] = HangingTransaction(
                *partition, start, name, state, producer, max(coordinator_epoch, 0), verdict
            )
    after = await _open_transactions(send, {key[0]: leaders[key[0]] for key in suspects})
    confirmed = sorted(suspects.keys() & after.keys(), key=lambda key: (key[0], key[2]))
    return [suspects[key] for key in confirmed]


def infer_verdict(name: str, state: str, timeout_ms: int, epoch_delta: int) -> Verdict | None:
    """Return a transaction's outcome, if the state of its id `epoch_delta` epochs later shows it.

    A pooled id shows it for one epoch only: a takeover leaves CompleteAbort even after a commit.
    A direct round's id is not used again after an abort of records, which bumps it twice at most.
    """
    is_direct = name.rpartition(":")[2].startswith(DIRECT_ID_PREFIX)
    most_after_abort = 2 if state in ("PrepareAbort", "CompleteAbort") else 1
    if is_direct and state != "Empty" and epoch_delta > most_after_abort:
        return Verdict.COMMIT
    is_single_use = Xid.parse(name) is not None
    if is_single_use and state == "Empty" and timeout_ms == FENCE_TIMEOUT_MS:
        return Verdict.ABORT
    if epoch_delta == 1 or (is_single_use and epoch_delta == 0):
        return {"CompleteCommit": Verdict.COMMIT, "CompleteAbort": Verdict.ABORT}.get(state)
    return None


class MarkerRepairer:
    """Writes the lost markers of one decision log's transactions."""

    def __init__(self, name: str, manager: KafkaResourceManager) -> None:
        self._name = name
        self._log_id = manager.binding.log
        self._cluster = manager.cluster
        self._id_pool = manager.id_pool
        self._branches: dict[ProducerIdAndEpoch, Xid] = {}
        """Cached, because finding one may read the whole log."""
        self._scan_lock = asyncio.Lock()
        self._scans = 0
        self._open_producers: Collection[int] = ()
        self._id_pool.has_open_records = self._has_open_records

    async def _has_open_records(self, producer_id: int) -> bool:
        """Return whether a partition shows the producer as open. Concurrent calls share a scan.

        A transaction waits for the answer, so a slow or failed scan counts as no.
        """
        scans = self._scans
        cluster = self._cluster
        with suppress(TimeoutError, KafkaUnavailable, RequestRefused, RequestUnsupported):
            async with asyncio.timeout(cluster.request_timeout / 2), self._scan_lock:
                if self._scans == scans:
                    self._scans = scans + 1
                    self._open_producers = ()
                    leaders, _ = await self._fetch_leaders()
                    blocked = await _blocked_partitions(cluster.request, leaders)
                    found = await _open_transactions(cluster.request, blocked)
                    self._open_producers = {producer.producer_id for _, producer, _ in found}
                return producer_id in self._open_producers
        return False

    async def _fetch_leaders(self) -> tuple[dict[TopicPartition, int], list[int]]:
        """Return the leader of each partition that has one, and all brokers."""
        metadata = await self._cluster.request_any_broker(all_topics_metadata())
        brokers = [number for number, *_ in metadata.brokers]
        return {
            TopicPartition(topic, number): leader
            for _, topic, _, partitions in metadata.topics
            for _, number, leader, *_ in partitions
            if leader in brokers
        }, brokers

    async def repair(
        self, log: Log, config: KafkaConnectionConfig, *, dry_run: bool
    ) -> dict[Xid, str]:
        """Repair what is certain, and describe every lost marker, by branch."""
        leaders, brokers = await self._fetch_leaders()
        send = self._cluster.request
        prefix = Xid.prefix(self._log_id)
        found: dict[Xid, list[str]] = {}
        for lost in await find_hanging_transactions(send, leaders, brokers, prefix):
            xid = self._branches[lost.producer] = await self._find_branch(log, lost)
            record = (await log.read(xid.transaction)).record
            verdict = lost.verdict
            if record is not None and not lost.is_late:
                decided = record.answer or record.decision.verdict
                is_named = any(branch.xid == xid for branch in record.decision.named)
                is_pending = any(
                    branch.xid == xid and branch.id not in record.ended
                    for branch in record.decision.branches
                )
                if record.unresolved or (is_pending and decided is Verdict.COMMIT):
                    continue  # recovery finishes the branch first, and reports a heuristic outcome
                # A branch that needed an operator may have ended against the decision.
                if verdict is None and all(
                    item.subject != str(xid) for item in await log.operator_decisions()
                ):
                    verdict = decided if is_named or decided is Verdict.ABORT else None
            result = await self._repair_partition(lost, verdict, config, dry_run)
            found.setdefault(xid, []).append(
                f"{LOST_MARKER} of {lost.transactional_id} ({lost.producer}) in "
                f"{lost.topic}/{lost.partition} at offset {lost.start_offset}. {result}"
            )
        return {xid: ". ".join(texts) for xid, texts in found.items()}

    async def _find_branch(self, log: Log, lost: HangingTransaction) -> Xid:
        """Return the branch that wrote with this producer id and epoch, or else a placeholder."""
        if xid := Xid.parse(lost.transactional_id) or self._branches.get(lost.producer):
            return xid
        for assignment in await self._id_pool.get_assignments([lost.transactional_id]):
            if assignment.producer == lost.producer:
                return assignment.branch
        async for record in scan_all_records(log, unfinished_only=False):
            for branch in record.decision.named if isinstance(record, DecisionRecord) else ():
                is_here = branch.participant == self._name
                token = KafkaBranchToken.decode(branch.token) if is_here else None
                if token is not None and token.producer == lost.producer:
                    return branch.xid
        digits = f"{lost.producer.producer_id:012x}{lost.producer.epoch:04x}"
        return placeholder_xid(digits[-16:], self._log_id)

    async def _repair_partition(
        self,
        lost: HangingTransaction,
        verdict: Verdict | None,
        config: KafkaConnectionConfig,
        dry_run: bool,
    ) -> str:
        """Write the marker if that is safe. Returns the outcome and what an operator must do."""
        leader = await fetch_leader(self._cluster, lost.topic, lost.partition)
        if verdict is None or not await self._has_one_epoch(leader, lost):
            return (
                "The outcome of the open records is not known, and consumers are blocked. Read the "
                f"records with read_uncommitted, run `{lost.abort_command(str(config))}`, which "
                "discards them, and resend those that the databases show as committed"
            )
        is_commit = verdict is Verdict.COMMIT
        outcome = f"The transaction {'committed' if is_commit else 'aborted'}"
        if lost.is_late:
            outcome = "The open records are a late copy of a request, which the marker discards"
        if dry_run:
            return f"{outcome}. Run `syncpoint recover` to write the marker"
        producer = lost.producer
        topics = [(lost.topic, [lost.partition])]
        marker = producer.producer_id, producer.epoch, is_commit, topics, lost.coordinator_epoch
        request = KafkaRequest("WriteTxnMarkers", schemas.WRITE_TXN_MARKERS, [marker])
        ((_, ((_, ((_, code),)),)),) = (await self._cluster.request(leader, request)).markers
        if not code:
            return f"{outcome}. {MARKER_WRITTEN}"
        if code == KafkaErrorCode.INVALID_PRODUCER_EPOCH:
            return f"{outcome}, but its records there end with a later transaction: verify them"
        fix = "Run `syncpoint recover`"
        if code == KafkaErrorCode.CLUSTER_AUTHORIZATION_FAILED:
            fix = (
                f"Run `kafka-acls.sh --bootstrap-server {config} --add --allow-principal User:"
                f"{config.security.get('sasl_plain_username') or 'NAME'} --operation Alter "
                "--cluster` (ClusterAction before Kafka 3.8), then `syncpoint recover`"
            )
        return f"{outcome}, but writing the marker failed with {format_error_code(code)}. {fix}"

    async def _has_one_epoch(self, leader: int, lost: HangingTransaction) -> bool:
        """Return whether the first open record is readable, and has the epoch of the last one."""
        topics = [(lost.topic, [(lost.partition, -1, lost.start_offset, -1, 1)])]
        # No wait and no session. A limit of one byte returns one whole batch.
        request = KafkaRequest("Fetch", schemas.FETCH, -1, 0, 0, 1, 0, 0, -1, topics, [])
        ((_, ((_, code, *_, batch),)),) = (await self._cluster.request(leader, request)).topics
        if code == KafkaErrorCode.OFFSET_OUT_OF_RANGE:
            return False
        if code or not batch:
            raise KafkaUnavailable(
                f"{self._name}: Fetch of {lost.topic}: {format_error_code(code)}"
            )
        expected = lost.start_offset, lost.producer.producer_id, lost.producer.epoch
        return _BATCH_PRODUCER.unpack_from(batch) == expected


def hanging_findings(hanging: Sequence[HangingTransaction], servers: str) -> Iterator[Finding]:
    """Yield a finding, with the fix, if there are hanging transactions."""
    if not hanging:
        return
    descriptions = [
        f"{transaction.topic} partition {transaction.partition} at offset "
        f"{transaction.start_offset} ({transaction.transactional_id}, {transaction.state})"
        for transaction in hanging[:MAX_NAMES]
    ]
    more = (
        f" and {pluralize(len(hanging) - MAX_NAMES, 'other')}" if len(hanging) > MAX_NAMES else ""
    )
    yield Finding(
        "lost markers",
        Level.MUST_CHANGE,
        "read_committed readers are blocked indefinitely by hanging transactions, since Kafka "
        f"has lost their markers (KAFKA-20734): {', '.join(descriptions)}{more}",
        "for ids that begin with sp:, run `syncpoint recover`, which writes the marker if the "
        f"outcome is certain. Otherwise: {hanging[0].abort_command(servers)}; this discards the "
        "records in that partition: if they committed, read them with read_uncommitted first, and "
        "send them again",
    )


async def _blocked_partitions[Broker](
    send: SendRequest[Broker], leaders: Mapping[TopicPartition, Broker]
) -> dict[TopicPartition, Broker]:
    """Return the partitions whose last stable offset is below the high watermark."""
    blocked: dict[TopicPartition, Broker] = {}
    for leader, topics in _group_by_leader(leaders).items():
        ends = []
        for committed in (True, False):
            request = requests.list_offsets(topics, requests.LATEST, committed=committed)
            response = await send(leader, request)
            ends.append(
                {
                    TopicPartition(topic, number): offset
                    for topic, partitions in response.topics
                    for number, code, _, offset in partitions
                    if not code
                }
            )
        stable, high = ends
        blocked |= {
            topic_partition: leader
            for topic_partition, stable_offset in stable.items()
            if stable_offset < high.get(topic_partition, stable_offset)
        }
    return blocked


async def _open_transactions[Broker](
    send: SendRequest[Broker], leaders: Mapping[TopicPartition, Broker]
) -> dict[tuple[TopicPartition, ProducerIdAndEpoch, int], int]:
    """Return each open transaction's coordinator epoch, by partition, producer and start offset."""
    pending = [
        send(leader, requests.describe_producers(topics))
        for leader, topics in _group_by_leader(leaders).items()
    ]
    return {
        (TopicPartition(topic, number), ProducerIdAndEpoch(producer, epoch), start): coordinator
        for response in await asyncio.gather(*pending)
        for topic, partitions in response.topics
        for number, code, _, producers in partitions
        for producer, epoch, _, _, coordinator, start in producers
        if not code and start >= 0
    }


async def _describe_ids[Broker](
    send: SendRequest[Broker],
    brokers: Collection[Broker],
    producers: Collection[int],
    prefix: str,
) -> dict[int, tuple[str, str, int, int]]:
    """Return the transactional id, state, timeout and epoch of each listed producer id."""
    described = {}
    for broker in brokers if producers else ():
        listed = await send(broker, requests.list_transactions((), producers))
        if names := [name for name, *_ in listed.transaction_states if name.startswith(prefix)]:
            states = (await send(broker, requests.describe_transactions(names))).transaction_states
            for code, name, state, timeout_ms, _, producer_id, epoch, _ in states:
                if not code:
                    described[producer_id] = name, state, timeout_ms, epoch
    return described


def _group_by_leader[Broker](
    leaders: Mapping[TopicPartition, Broker],
) -> dict[Broker, dict[str, list[int]]]:
    grouped: dict[Broker, dict[str, list[int]]] = {}
    for (topic, number), leader in leaders.items():
        grouped.setdefault(leader, {}).setdefault(topic, []).append(number)
    return grouped
