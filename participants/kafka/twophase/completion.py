"""Commit, roll back and recover Kafka branches, whichever process started them.

Commit and abort send EndTxn, with the producer id and epoch from the branch's token, to the
coordinator found by FindCoordinator. No producer is needed or initialized. The token is in the
decision log before any process may commit the branch, and no other client initializes its id.

See `transactional_ids` for the rules of pooled ids. If the brokers do not support pooling, the
transactional id is the branch's Xid and is finished with EndTxn v0. InitProducerId, which aborts
and fences, is then sent only once the branch's abort has been decided.

A transaction is never finished while a partition it wrote to has no leader. Kafka 4 would complete
it without writing the marker there (KAFKA-20734), blocking that partition's consumers indefinitely.

Kafka does not report whether an open transaction has voted, so recovery treats an unprepared one
like a prepared one without a decision. If open transactions cannot be listed, those with a log
record are still completed; the others stay open until listing works or the broker's timeout.
"""

from __future__ import annotations

import asyncio
import re
from collections.abc import Callable, Collection, Iterable, Sequence
from functools import partial
from typing import Any, NamedTuple

import msgspec
from msgspec.structs import astuple, replace

from syncpoint.coordinator.engine.last_resource import OutcomeOverwritten
from syncpoint.coordinator.errors import ProtocolError
from syncpoint.coordinator.model import (
    FINISHED,
    Branch,
    BranchId,
    BranchOutcome,
    BranchOutcomeKind,
    LogId,
    MemberId,
    TransactionId,
    Verdict,
    Xid,
    id_floor,
)
from syncpoint.coordinator.participant import SendRequest

from ..client import requests
from ..client.cluster import (
    TRANSACTION_STATE,
    KafkaCluster,
    KafkaUnavailable,
    RequestRefused,
)
from ..client.failures import RequestUnsupported, raise_for_code, required_acl
from ..client.pool import BrokerConnection, RequestRetryBudget
from ..client.requests import COORDINATOR_ERRORS, KafkaErrorCode, KafkaRequest, format_error_code
from ..client.responses import (
    FENCE_TIMEOUT_MS,
    EndTxnResult,
    KafkaTransactionStatus,
    ProducerIdAndEpoch,
    TransactionDescription,
    classify_end_txn,
    format_evidence,
    is_late_write,
    may_still_write,
    transaction_status,
)
from .transactional_ids import TransactionalIdPool

OPEN_STATE = "Ongoing"
_OFFSETS_TOPIC = "__consumer_offsets"
COORDINATOR_MOVE_SECONDS = 1.0
"""How long a listing is retried while coordinators move.

Recovery may wait only half of `scan_timeout`, and its timeout would hide the broker's error.
"""
_POOLED_ID_SUFFIX = re.compile("[0-9a-f]{16}")


_POOLED_ID_PREFIX = b"\xc1"
"""Prefix of the token of a branch with a pooled id.

The byte is invalid MessagePack, so a release without id pooling leaves the branch to other
processes instead of looking for it under its Xid.
"""


class KafkaBranchCompleter:
    """Runs phase two and recovery for Kafka. Methods are idempotent and may run concurrently.

    They raise `KafkaUnavailable` if the call may be retried. If an operator must act first, they
    raise `ConfigurationError`, or `RequestRefused` naming the missing ACL.
    """

    def __init__(
        self, name: str, cluster: KafkaCluster, id_pool: TransactionalIdPool | None = None
    ) -> None:
        self._name = name
        self._cluster = cluster
        self._id_pool = id_pool
        self._unverified: set[BranchId] = set()
        """The branches whose records `commit` must check, even if a retry finds them committed."""

    async def commit(self, branch: Branch, *, recent: bool) -> BranchOutcome:
        """Commit a branch. Returns FINISHED only if the coordinator confirms the commit.

        Unless the branch is `recent`, also verify that its records still exist: an open transaction
        does not protect records from retention, and the commit succeeds regardless.
        """
        token = await self._find_token(branch)
        transactional_id = get_transactional_id(branch, token)
        saved = None if token is None else token.producer
        if token is not None and not recent:
            description = await self._cluster.describe(transactional_id)
            if (
                description is not None
                and _status_for_token(description, token) is KafkaTransactionStatus.OPEN
            ):
                self._unverified.add(branch.id)  # only if still open: committed records may expire
                await self.require_leaders(description.partitions, fresh=True)
                if not token.transactional_id:
                    await self._reject_late_offsets(transactional_id, description)
        outcome = await self._end_transaction(
            transactional_id, token, commit=True, fresh=not recent
        )
        if outcome.status is KafkaTransactionStatus.SUPERSEDED:
            return FINISHED  # an id is reassigned only after its branch has finished as decided
        if outcome.status is not KafkaTransactionStatus.COMMITTED:
            return _heuristic_commit_failure(transactional_id, saved, outcome)
        if token is not None and branch.id in self._unverified:
            lost = await self._describe_lost_records(token)
            self._unverified.discard(branch.id)
            if lost:
                conclusion = (
                    "it is committed, but some of its records were deleted before they were "
                    f"read: {lost}"
                )
                details = format_evidence(
                    transactional_id, saved, outcome.description, outcome.code, conclusion
                )
                return BranchOutcome(BranchOutcomeKind.HEURISTIC_HAZARD, details)
        self._cluster.evict_coordinator(transactional_id)
        return FINISHED

    def commit_nowait(self, branch: Branch) -> SendRequest | None:
        """Return a fast-path commit for a branch that recently voted here, or None if unavailable.

        It sends EndTxn on an existing connection, and reports FINISHED, or None if the caller must
        fall back to `commit`.
        """
        token = KafkaBranchToken.decode(branch.token)
        if token is None:
            return None
        if not self._has_cached_leaders(token):
            return None
        transactional_id = get_transactional_id(branch, token)
        connection = self._cluster.connection_to(transactional_id)
        if connection is None:
            return None
        return partial(
            self._send_commit,
            connection,
            _end_txn_request(transactional_id, token, commit=True),
            token,
        )

    def _send_commit(
        self,
        connection: BrokerConnection,
        request: KafkaRequest,
        token: KafkaBranchToken,
        on_done: Callable[[BranchOutcome | None], None],
    ) -> None:
        def on_response(response: asyncio.Future[Any]) -> None:
            error = response.exception()
            if isinstance(error, TimeoutError):
                connection.abort()  # requests queued behind this one would time out too
            is_done = error is None and response.result().error_code == KafkaErrorCode.NONE
            if is_done:
                self._record_next_producer(token, response.result())
            on_done(FINISHED if is_done else None)

        until = asyncio.get_running_loop().time() + self._cluster.request_timeout
        connection.send(request, until).add_done_callback(on_response)

    async def rollback(self, branch: Branch) -> BranchOutcome:
        """Abort a branch whose abort has been decided, and fence its producer.

        Returns FINISHED for an id that the coordinator has never seen or has expired.
        """
        token = await self._find_token(branch)
        transactional_id = get_transactional_id(branch, token)
        saved = None if token is None else token.producer
        description = await self._cluster.describe(transactional_id)
        if description is None:
            return FINISHED
        if token is not None and token.transactional_id:
            return await self._abort_pooled(token, description)
        status = transaction_status(description, saved)
        if status is KafkaTransactionStatus.COMMITTED:
            conclusion = "it was committed although the decision is to abort"
            details = format_evidence(transactional_id, saved, description, None, conclusion)
            return BranchOutcome(BranchOutcomeKind.HEURISTIC_COMMIT, details)
        await self.require_leaders(description.partitions, fresh=True)
        await self._require_group_coordinators(() if token is None else token.groups, fresh=True)
        await self._fence(transactional_id, saved, status, description)
        self._cluster.evict_coordinator(transactional_id)
        return FINISHED

    async def resolve_last_resource(self, branch: Branch, *, commit: bool) -> Verdict:
        """Commit or abort a last resource if it is still open, and return the actual outcome.

        The coordinator serializes commits and aborts, so all callers agree. ABORT is returned only
        after the id is fenced. Raises `ConfigurationError` if a foreign producer has overwritten
        the outcome.
        """
        token = await self._find_token(branch)
        transactional_id = get_transactional_id(branch, token)
        saved = None if token is None else token.producer
        outcome = await self._end_transaction(
            transactional_id, token, commit=commit, fresh=not commit
        )
        match outcome.status:
            case KafkaTransactionStatus.COMMITTED:
                self._cluster.evict_coordinator(transactional_id)
                return Verdict.COMMIT
            case KafkaTransactionStatus.SUPERSEDED:
                raise KafkaUnavailable(
                    f"{self._name}: the decision log knows how {transactional_id} ended"
                )
            case KafkaTransactionStatus.ABORTED if token is not None and token.transactional_id:
                return Verdict.ABORT  # the abort already bumped the epoch
            case KafkaTransactionStatus.ABORTED | KafkaTransactionStatus.FENCED:
                await self._fence(transactional_id, saved, outcome.status, outcome.description)
                self._cluster.evict_coordinator(transactional_id)
                return Verdict.ABORT
        conclusion = (
            "its outcome can no longer be determined. Find out who else uses ids that begin with "
            "'sp:', and read the topic to see whether its records are committed"
        )
        evidence = format_evidence(
            transactional_id, saved, outcome.description, outcome.code, conclusion
        )
        raise OutcomeOverwritten(f"{self._name}: {evidence}")

    async def recover(self, log: LogId) -> list[Branch]:
        """List the open branches of a decision log on all brokers. Raises rather than omit any.

        Branches with a pooled id have a token that names the id.

        Brokers silently omit ids that the principal may not describe and ids in leaderless
        partitions, and an id whose coordinator moves may be missed. All three cases are checked.
        """
        await self._check_describe_acl(log)
        # Coordinators also move in a healthy cluster, when it elects its preferred leaders.
        retry = RequestRetryBudget(COORDINATOR_MOVE_SECONDS)
        while True:
            leaders_before = await self._state_leaders()
            responses = await self._cluster.request_all_brokers(
                lambda: requests.list_transactions([OPEN_STATE])
            )
            have_moved = leaders_before != await self._state_leaders()
            is_loading = any(response.error_code in COORDINATOR_ERRORS for response in responses)
            if not (have_moved or is_loading) or not await retry.back_off():
                break
        branches: list[Branch] = []
        pooled_ids: set[str] = set()
        for response in responses:
            raise_for_code(response.error_code, f"{self._name}: ListTransactions")
            names = [name for name, *_ in response.transaction_states]
            xids = map(Xid.parse, names)
            branches += [Branch(xid, self._name) for xid in xids if xid and xid.log == log]
            pooled_ids |= {name for name in names if is_pooled_id(name, log)}
        if have_moved:
            raise KafkaUnavailable(
                f"{self._name}: transaction coordinators moved during the listing"
            )
        return branches + await self._pooled_branches(pooled_ids, log)

    async def _pooled_branches(
        self, transactional_ids: Collection[str], log: LogId
    ) -> list[Branch]:
        """Return the branches assigned to these pooled ids. Call after listing the ids as open.

        If an id was reassigned in between, the later branch is returned, which is or will be open.
        An id without an assignment, for example after restoring an old backup of the log, gets a
        placeholder Xid that the log treats as forgotten, so that an operator decides.
        """
        if self._id_pool is None:
            return []
        assignments = {
            entry.transactional_id: entry
            for entry in await self._id_pool.get_assignments(transactional_ids)
        }
        branches = []
        for name in sorted(transactional_ids):
            assignment = assignments.get(name)
            if assignment is not None:
                token = KafkaBranchToken(
                    assignment.producer_id, assignment.epoch, transactional_id=name
                )
                branches.append(Branch(assignment.branch, self._name, token.encode()))
                continue
            description = await self._cluster.describe(name)
            if description is not None and description.state == OPEN_STATE:
                producer = description.producer
                token = KafkaBranchToken(
                    producer.producer_id, producer.epoch, transactional_id=name
                )
                branches.append(Branch(placeholder_xid(name, log), self._name, token.encode()))
        return branches

    async def with_token(self, branch: Branch) -> Branch:
        """Return the branch with a token filled in if it uses a pooled id."""
        token = await self._find_token(branch)
        return branch if token is None else replace(branch, token=token.encode())

    async def _find_token(self, branch: Branch) -> KafkaBranchToken | None:
        """Return the vote's token, or else one built from the branch's pooled id assignment."""
        token = KafkaBranchToken.decode(branch.token)
        if token is not None or self._id_pool is None:
            return token
        assignment = await self._id_pool.find_assignment(branch.xid)
        if assignment is None:
            return None
        return KafkaBranchToken(
            assignment.producer_id, assignment.epoch, transactional_id=assignment.transactional_id
        )

    # Completion.

    async def _end_transaction(
        self, transactional_id: str, token: KafkaBranchToken | None, *, commit: bool, fresh: bool
    ) -> _EndTxnOutcome:
        """Send EndTxn until the transaction is finished, by this call or earlier. Never OPEN.

        Unless `fresh`, cached leaders are trusted, since a process that has just written knows
        them.
        """
        if token is None:
            description = await self._cluster.describe(transactional_id)
            status = transaction_status(description, None)
            if status is not KafkaTransactionStatus.OPEN or description is None:
                return _EndTxnOutcome(status, description)
            if commit:
                await self._reject_late_offsets(transactional_id, description)
            saved = description.producer
            partitions = list(description.partitions)
        else:
            saved = token.producer
            partitions = [(written.topic, written.partition) for written in token.written]
            await self._require_group_coordinators(token.groups, fresh=fresh)
        await self.require_leaders(partitions, fresh=fresh)
        retry = RequestRetryBudget(self._cluster.request_timeout)
        effective_token = token or KafkaBranchToken(saved.producer_id, saved.epoch)
        request = _end_txn_request(transactional_id, effective_token, commit=commit)
        while True:
            response = await self._cluster.request_coordinator(
                transactional_id, request, retry.remaining
            )
            code = response.error_code
            match classify_end_txn(code):
                case EndTxnResult.DONE:
                    self._record_next_producer(effective_token, response)
                    return _EndTxnOutcome(
                        KafkaTransactionStatus.COMMITTED
                        if commit
                        else KafkaTransactionStatus.ABORTED
                    )
                case EndTxnResult.UNAUTHORIZED:
                    raise RequestRefused(code, f"{self._name}: EndTxn of {transactional_id}")
                case EndTxnResult.DESCRIBE:
                    description = await self._cluster.describe(transactional_id)
                    status = _status_for_token(description, effective_token)
                    # Checked second: the description may already be that of the id's next branch.
                    if await self._is_reassigned(effective_token):
                        status = KafkaTransactionStatus.SUPERSEDED
                    if status is not KafkaTransactionStatus.OPEN:
                        return _EndTxnOutcome(status, description, code)
            if not await retry.back_off():
                raise KafkaUnavailable(
                    f"{self._name}: EndTxn of {transactional_id}: {format_error_code(code)}"
                )

    async def _abort_pooled(
        self, token: KafkaBranchToken, description: TransactionDescription
    ) -> BranchOutcome:
        """Abort a branch with a pooled id. EndTxn v5 also fences its producer."""
        transactional_id = token.transactional_id
        saved = token.producer
        if description.producer == saved:
            await self.require_leaders(description.partitions, fresh=True)
        outcome = await self._end_transaction(transactional_id, token, commit=False, fresh=True)
        if outcome.status is not KafkaTransactionStatus.COMMITTED:
            return FINISHED
        conclusion = "it was committed although the decision is to abort"
        details = format_evidence(
            transactional_id, saved, outcome.description, outcome.code, conclusion
        )
        return BranchOutcome(BranchOutcomeKind.HEURISTIC_COMMIT, details)

    def _record_next_producer(self, token: KafkaBranchToken, response: Any) -> None:
        if token.transactional_id and self._id_pool is not None:
            next_producer = ProducerIdAndEpoch(response.producer_id, response.producer_epoch)
            self._id_pool.record_next_producer(
                token.transactional_id, token.producer, next_producer
            )

    async def _is_reassigned(self, token: KafkaBranchToken) -> bool:
        if not token.transactional_id or self._id_pool is None:
            return False
        return await self._id_pool.is_reassigned(token.transactional_id, token.producer)

    async def _fence(
        self,
        transactional_id: str,
        saved: ProducerIdAndEpoch | None,
        status: KafkaTransactionStatus,
        description: TransactionDescription | None,
    ) -> None:
        """Abort any open transaction, and ensure that the saved producer cannot start another."""
        if status is KafkaTransactionStatus.FENCED:
            return
        is_aborted = status is KafkaTransactionStatus.ABORTED
        if is_aborted and description is not None and not may_still_write(description, saved):
            return
        await self._cluster.init_producer_id(transactional_id, FENCE_TIMEOUT_MS)

    async def require_leaders(self, partitions: Iterable[tuple[str, int]], *, fresh: bool) -> None:
        """Raise `KafkaUnavailable` if a partition has no leader. Deleted topics need no marker."""
        for topic, partition in partitions:
            if not fresh and self._cluster.leader(topic, partition) is not None:
                continue
            try:
                metadata = await self._cluster.topic(topic)
            except RequestRefused:
                continue  # deleted, or not authorized
            if partition in metadata.partitions and partition not in metadata.leaders:
                raise KafkaUnavailable(
                    f"{self._name}: {topic}/{partition} currently has no leader, and a "
                    "transaction that wrote to it cannot be finished until it has one: start its "
                    "brokers"
                )

    async def _require_group_coordinators(self, groups: Iterable[str], *, fresh: bool) -> None:
        """Raise `KafkaUnavailable` if a group's offsets partition has no leader.

        Uses FindCoordinator, which the ACL for committing offsets allows, unlike describing that
        partition.
        """
        for group in groups:
            if not fresh and self._cluster.has_group_coordinator(group):
                continue
            try:
                await self._cluster.find_group_coordinator(group)
            except RequestRefused:
                continue  # not authorized
            except KafkaUnavailable as error:
                raise KafkaUnavailable(
                    f"{error}. A transaction that commits the group's offsets cannot be finished "
                    "until there is one: start its brokers"
                ) from error

    def _has_cached_leaders(self, token: KafkaBranchToken) -> bool:
        """Return whether the cache has a leader for everything the branch wrote to."""
        leader = self._cluster.leader
        return all(
            leader(written.topic, written.partition) is not None for written in token.written
        ) and all(map(self._cluster.has_group_coordinator, token.groups))

    # Verification.

    async def _reject_late_offsets(
        self, transactional_id: str, description: TransactionDescription
    ) -> None:
        """Raise `KafkaUnavailable` if late requests reopened a single-use id and wrote offsets.

        Only a resent request is late. The check is skipped without READ on the topic.
        """
        for topic, number in description.partitions:
            if topic != _OFFSETS_TOPIC:
                continue
            try:
                leader = (await self._cluster.topic(topic)).leaders.get(number, -1)
                request = requests.describe_producers({topic: [number]})
                response = await self._cluster.request(leader, request)
                ((_, ((_, code, _, producers),)),) = response.topics
                raise_for_code(code, f"{self._name}: DescribeProducers of {topic}")
            except RequestRefused, RequestUnsupported:
                continue
            for producer_id, *_, coordinator_epoch, start in producers:
                is_own = producer_id == description.producer.producer_id
                if is_own and is_late_write(coordinator_epoch, start):
                    raise KafkaUnavailable(
                        f"{self._name}: {transactional_id} has offsets that arrived after its "
                        "transaction had ended: run `syncpoint recover`, which discards them"
                    )

    async def _describe_lost_records(self, token: KafkaBranchToken) -> str:
        """Describe the branch's deleted records, or return "". Unauthorized topics are skipped."""
        lost = []
        for written in token.written:
            retry = RequestRetryBudget(self._cluster.request_timeout)
            try:
                problem = await retry.run(partial(self._check_range, written))
            except RequestUnsupported:
                continue
            except RequestRefused as error:
                if required_acl(error.code):
                    continue
                if error.code != KafkaErrorCode.UNKNOWN_TOPIC_OR_PARTITION:
                    raise
                problem = "the topic or the partition is deleted"
            if problem:
                lost.append(f"{written.topic}/{written.partition}: {problem}")
        return "; ".join(lost)

    async def _check_range(self, written: WrittenRange) -> str:
        leaders = (await self._cluster.topic(written.topic)).leaders
        leader = leaders.get(written.partition)
        if leader is None:
            where = f"{written.topic}/{written.partition}"
            raise KafkaUnavailable(f"{self._name}: {where} has no leader")
        if written.offset < 0:
            return ""
        start = await self._list_offset(leader, written, requests.EARLIEST)
        end = await self._list_offset(leader, written, requests.LATEST)
        last = written.offset + written.count - 1
        if written.offset < start:
            return f"offsets {written.offset} to {last} were written, the log starts at {start}"
        if last >= end:
            return f"offsets {written.offset} to {last} were written, the log ends at {end}"
        return ""

    async def _list_offset(self, leader: int, written: WrittenRange, when: int) -> int:
        request = requests.list_offsets({written.topic: [written.partition]}, when)
        response = await self._cluster.request(leader, request)
        ((_, ((_, code, _, offset),)),) = response.topics
        raise_for_code(code, f"{self._name}: ListOffsets of {written.topic}")
        listed_offset: int = offset
        return listed_offset

    async def _check_describe_acl(self, log: LogId) -> None:
        """Raise unless the principal may describe this log's ids, by probing an unused one."""
        await self._cluster.describe(Xid.prefix(log))

    async def _state_leaders(self) -> Sequence[tuple[int, int]]:
        """Return the leader of each `__transaction_state` partition. Raises if one has none."""
        try:
            topic = await self._cluster.topic(TRANSACTION_STATE)
        except RequestRefused as error:
            if error.code == KafkaErrorCode.UNKNOWN_TOPIC_OR_PARTITION:
                return ()  # there has never been a transaction
            raise
        missing = [number for number in topic.partitions if number not in topic.leaders]
        if missing:
            raise KafkaUnavailable(
                f"{self._name}: the transactions of partitions {missing} of {TRANSACTION_STATE} "
                "cannot be listed: they have no leader"
            )
        return sorted(topic.leaders.items())


class KafkaBranchToken(msgspec.Struct, frozen=True, array_like=True):
    """The data in a vote that lets any process finish the branch."""

    producer_id: int
    epoch: int
    written: tuple[WrittenRange, ...] = ()
    groups: tuple[str, ...] = ()
    """The consumer groups whose offsets it commits."""
    transactional_id: str = ""
    """The pooled id, or empty if the Xid is the transactional id."""
    consumed: tuple[tuple[str, int], ...] = ()
    """The topics and partitions of its offsets. An old token lacks this field."""

    def may_commit_offset(self, group: str, partition: tuple[str, int]) -> bool:
        """Return False if the branch is known to leave a group's offset in a partition alone."""
        return group in self.groups and (not self.consumed or partition in self.consumed)

    @property
    def is_vote(self) -> bool:
        """True if the token records what was written, and does not merely locate the branch."""
        return bool(self.written or self.groups)

    @property
    def producer(self) -> ProducerIdAndEpoch:
        return ProducerIdAndEpoch(self.producer_id, self.epoch)

    def encode(self) -> bytes:
        # All releases recognize the token of a read-only branch by its bytes.
        encoded = msgspec.msgpack.encode(self if self.consumed else astuple(self)[:-1])
        return _POOLED_ID_PREFIX + encoded if self.transactional_id else encoded

    @classmethod
    def decode(cls, token: bytes) -> KafkaBranchToken | None:
        """Decode a token. Returns None for an empty one, as on a branch found by recovery."""
        if not token:
            return None
        try:
            return msgspec.msgpack.decode(token.removeprefix(_POOLED_ID_PREFIX), type=cls)
        except msgspec.DecodeError as error:
            raise ProtocolError(f"{token!r} is not a token of a Kafka branch") from error


class WrittenRange(msgspec.Struct, frozen=True, array_like=True):
    """The records a branch wrote to one partition: first offset (-1 if unknown) and count."""

    topic: str
    partition: int
    offset: int
    count: int


class _EndTxnOutcome(NamedTuple):
    """A finished transaction's status, with the id's state and the EndTxn code if relevant."""

    status: KafkaTransactionStatus
    description: TransactionDescription | None = None
    code: int | None = None


def get_transactional_id(branch: Branch, token: KafkaBranchToken | None) -> str:
    """Return a branch's transactional id: the pooled id in its token, or else its Xid."""
    return (token.transactional_id if token is not None else "") or str(branch.xid)


def is_pooled_id(transactional_id: str, log: LogId) -> bool:
    """Return whether a transactional id belongs to this log's pool of reusable ids."""
    prefix = Xid.prefix(log)
    return transactional_id.startswith(prefix) and bool(
        _POOLED_ID_SUFFIX.fullmatch(transactional_id.removeprefix(prefix))
    )


def placeholder_xid(transactional_id: str, log: LogId) -> Xid:
    """Return an Xid for a transaction that is open under a pooled id with no assignment."""
    digits = transactional_id.removeprefix(Xid.prefix(log))
    transaction = TransactionId(f"{id_floor(0)[:24]}{digits[:12]}")
    return Xid(log, MemberId("0" * 16), transaction, BranchId(digits))


def _end_txn_request(
    transactional_id: str, token: KafkaBranchToken, *, commit: bool
) -> KafkaRequest:
    build_request = (
        requests.end_transaction_v5 if token.transactional_id else requests.end_transaction
    )
    return build_request(transactional_id, token.producer_id, token.epoch, commit=commit)


def _status_for_token(
    description: TransactionDescription | None, token: KafkaBranchToken
) -> KafkaTransactionStatus:
    if token.transactional_id:
        return transaction_status(description, token.producer, is_pooled=True)
    return transaction_status(description, token.producer)


def _heuristic_commit_failure(
    transactional_id: str, saved: ProducerIdAndEpoch | None, outcome: _EndTxnOutcome
) -> BranchOutcome:
    """Return the heuristic outcome of a branch that should have committed but did not."""
    kind = BranchOutcomeKind.HEURISTIC_ROLLBACK
    conclusion = "it was aborted although the decision is to commit"
    description = outcome.description
    if outcome.status is KafkaTransactionStatus.UNKNOWN:
        kind = BranchOutcomeKind.HEURISTIC_HAZARD
        conclusion = "it is not known whether it was committed; "
        if description is None:
            conclusion += (
                "it ended longer ago than transactional.id.expiration.ms, or never existed"
            )
        elif saved is None:
            conclusion += "its producer was never recorded"
        else:
            conclusion += "another client initialized a producer with its id"
    elif outcome.status is KafkaTransactionStatus.FENCED:
        conclusion += ", by a Syncpoint rollback"
    elif description is not None and saved is not None and description.producer.epoch > saved.epoch:
        conclusion += f", by the broker, after its timeout of {description.timeout_ms} ms"
    return BranchOutcome(
        kind, format_evidence(transactional_id, saved, description, outcome.code, conclusion)
    )
