"""Commit, roll back and recover Kafka branches, whichever process started them.

Commit and abort send EndTxn, with the producer id and epoch from the branch's token, to the
coordinator found by FindCoordinator. No producer is needed or initialized. The token is in the
decision log before any process may commit the branch, and no other client initializes its id.

See `transactional_ids` for the rules of pooled ids. If the brokers do not support pooling, the
transactional id is the branch's Xid and is finished with EndTxn v0. InitProducerId, which aborts
and fences, is then sent only once the branch's abort has been decided.

A transaction is never finished while a partition it wrote to has no leader. Kafka 4 would complete
it without writing the marker there (KAFKA-20734), blocking that partition's consumers indefinitely.
"""

from __future__ import annotations

import asyncio
import re
from collections.abc import Callable, Collection, Iterable, Sequence
from functools import partial
from typing import Any, NamedTuple

import msgspec
from msgspec.structs import replace

from syncpoint.coordinator.errors import ConfigurationError, ProtocolError
from syncpoint.coordinator.model import (
    FINISHED,
    Branch,
    BranchId,
    Ending,
    EndingKind,
    LogId,
    MemberId,
    TransactionId,
    Verdict,
    Xid,
    id_floor,
)
from syncpoint.coordinator.participant import Send
from syncpoint.participants.kafka import messages
from syncpoint.participants.kafka.channel import Channel
from syncpoint.participants.kafka.cluster import (
    TRANSACTION_STATE,
    Cluster,
    KafkaUnavailable,
    RequestRefused,
)
from syncpoint.participants.kafka.ids import Ids
from syncpoint.participants.kafka.messages import Code, Request, code_name
from syncpoint.participants.kafka.patience import Patience
from syncpoint.participants.kafka.replies import (
    FENCE_TIMEOUT_MS,
    Described,
    Fate,
    Meaning,
    Producer,
    evidence,
    may_still_write,
    read_end,
    read_state,
    right_needed,
)

OPEN_STATE = "Ongoing"
_DIGITS = re.compile("[0-9a-f]{16}")


class Written(msgspec.Struct, frozen=True, array_like=True):
    """The records a branch wrote to one partition: first offset (-1 if unknown) and count."""

    topic: str
    partition: int
    offset: int
    count: int


_USED_AGAIN = b"\xc1"
"""Prefix of the token of a branch with a pooled id.

The byte is invalid MessagePack, so a release without id pooling leaves the branch to other
processes instead of looking for it under its Xid.
"""


class BranchToken(msgspec.Struct, frozen=True, array_like=True):
    """The data in a vote that lets any process finish the branch."""

    producer_id: int
    epoch: int
    written: tuple[Written, ...] = ()
    groups: tuple[str, ...] = ()
    """The consumer groups whose offsets it commits."""
    transactional_id: str = ""
    """The pooled id, or empty if the Xid is the transactional id."""

    @property
    def is_vote(self) -> bool:
        """True if the token records what was written, and does not merely locate the branch."""
        return bool(self.written or self.groups)

    @property
    def producer(self) -> Producer:
        return Producer(self.producer_id, self.epoch)

    def encode(self) -> bytes:
        encoded = msgspec.msgpack.encode(self)
        return _USED_AGAIN + encoded if self.transactional_id else encoded

    @classmethod
    def decode(cls, token: bytes) -> BranchToken | None:
        """Decode a token. Returns None for an empty one, as on a branch found by recovery."""
        if not token:
            return None
        try:
            return msgspec.msgpack.decode(token.removeprefix(_USED_AGAIN), type=cls)
        except msgspec.DecodeError as error:
            raise ProtocolError(f"{token!r} is not a token of a Kafka branch") from error


def id_of(branch: Branch, token: BranchToken | None) -> str:
    """Return a branch's transactional id: the pooled id in its token, or else its Xid."""
    return (token.transactional_id if token is not None else "") or str(branch.xid)


class _End(NamedTuple):
    """A finished transaction's status, with the id's state and the EndTxn code if relevant."""

    fate: Fate
    described: Described | None = None
    code: int | None = None


class Finisher:
    """Runs phase two and recovery for Kafka. Methods are idempotent and may run concurrently.

    They raise `KafkaUnavailable` if the call may be retried. If an operator must act first, they
    raise `ConfigurationError`, or `RequestRefused` naming the missing ACL.
    """

    def __init__(self, name: str, cluster: Cluster, id_pool: Ids | None = None) -> None:
        self._name = name
        self._cluster = cluster
        self._ids = id_pool
        self._unchecked: set[BranchId] = set()

    async def commit(self, branch: Branch, *, recent: bool) -> Ending:
        """Commit a branch. Returns FINISHED only if the coordinator confirms the commit.

        Unless the branch is `recent`, also verify that its records still exist: an open transaction
        does not protect records from retention, and the commit succeeds regardless.
        """
        token = await self._token(branch)
        transactional_id = id_of(branch, token)
        saved = None if token is None else token.producer
        if token is not None and not recent:
            description = await self._cluster.describe(transactional_id)
            if description is not None and _fate(description, token) is Fate.OPEN:
                self._unchecked.add(branch.id)  # only if still open: committed records may expire
                await self._need_leaders(description.partitions, fresh=True)
        outcome = await self._end(transactional_id, token, commit=True, fresh=not recent)
        if outcome.fate is Fate.PASSED:
            return FINISHED
        if outcome.fate is not Fate.COMMITTED:
            return _against_commit(transactional_id, saved, outcome)
        if token is not None and branch.id in self._unchecked:
            lost = await self._lost(token)
            self._unchecked.discard(branch.id)
            if lost:
                conclusion = (
                    "it is committed, but some of its records were deleted before they were "
                    f"read: {lost}"
                )
                details = evidence(
                    transactional_id, saved, outcome.described, outcome.code, conclusion
                )
                return Ending(EndingKind.HEURISTIC_HAZARD, details)
        self._cluster.forget(transactional_id)
        return FINISHED

    def commit_at_once(self, branch: Branch) -> Send | None:
        """Return a fast-path commit for a branch that recently voted here, or None if unavailable.

        It sends EndTxn on an existing connection, and reports FINISHED, or None if the caller must
        fall back to `commit`.
        """
        token = BranchToken.decode(branch.token)
        if token is None:
            return None
        if not self._are_led(token):
            return None
        transactional_id = id_of(branch, token)
        connection = self._cluster.connection_to(transactional_id)
        if connection is None:
            return None
        return partial(
            self._send_commit, connection, _end_request(transactional_id, token, commit=True), token
        )

    def _send_commit(
        self,
        connection: Channel,
        request: Request,
        token: BranchToken,
        on_done: Callable[[Ending | None], None],
    ) -> None:
        def on_response(response: asyncio.Future[Any]) -> None:
            error = response.exception()
            if isinstance(error, TimeoutError):
                connection.hang_up()  # requests queued behind this one would time out too
            is_done = error is None and response.result().error_code == Code.NONE
            if is_done:
                self._goes_on(token, response.result())
            on_done(FINISHED if is_done else None)

        until = asyncio.get_running_loop().time() + self._cluster.request_timeout
        connection.ask(request, until).add_done_callback(on_response)

    async def roll_back(self, branch: Branch) -> Ending:
        """Abort a branch whose abort has been decided, and fence its producer.

        Returns FINISHED for an id that the coordinator has never seen or has expired.
        """
        token = await self._token(branch)
        transactional_id = id_of(branch, token)
        saved = None if token is None else token.producer
        description = await self._cluster.describe(transactional_id)
        if description is None:
            return FINISHED
        if token is not None and token.transactional_id:
            return await self._abort(token, description)
        status = read_state(description, saved)
        if status is Fate.COMMITTED:
            conclusion = "it was committed although the decision is to abort"
            details = evidence(transactional_id, saved, description, None, conclusion)
            return Ending(EndingKind.HEURISTIC_COMMIT, details)
        await self._need_leaders(description.partitions, fresh=True)
        await self._need_coordinators(() if token is None else token.groups, fresh=True)
        await self._fence(transactional_id, saved, status, description)
        self._cluster.forget(transactional_id)
        return FINISHED

    async def ask(self, branch: Branch, *, commit: bool) -> Verdict:
        """Commit or abort a last resource if it is still open, and return the actual outcome.

        The coordinator serializes commits and aborts, so all callers agree. ABORT is returned only
        after the id is fenced. Raises `ConfigurationError` if a foreign producer has overwritten
        the outcome.
        """
        token = await self._token(branch)
        transactional_id = id_of(branch, token)
        saved = None if token is None else token.producer
        outcome = await self._end(transactional_id, token, commit=commit, fresh=not commit)
        match outcome.fate:
            case Fate.COMMITTED:
                self._cluster.forget(transactional_id)
                return Verdict.COMMIT
            case Fate.PASSED:
                raise KafkaUnavailable(
                    f"{self._name}: the decision log knows how {transactional_id} ended"
                )
            case Fate.ABORTED if token is not None and token.transactional_id:
                return Verdict.ABORT  # the abort already bumped the epoch
            case Fate.ABORTED | Fate.FENCED:
                await self._fence(transactional_id, saved, outcome.fate, outcome.described)
                self._cluster.forget(transactional_id)
                return Verdict.ABORT
        conclusion = (
            "its outcome can no longer be determined. Find out who else uses ids that begin with "
            "'sp:', and read the topic to see whether its records are committed"
        )
        raise ConfigurationError(
            f"{self._name}: "
            f"{evidence(transactional_id, saved, outcome.described, outcome.code, conclusion)}"
        )

    async def recover(self, log: LogId) -> list[Branch]:
        """List the open branches of a decision log on all brokers. Raises rather than omit any.

        Branches with a pooled id have a token that names the id.

        Brokers silently omit ids that the principal may not describe and ids in leaderless
        partitions, and an id whose coordinator moves may be missed. All three cases are checked.
        """
        await self._check_right(log)
        leaders_before = await self._state_leaders()
        responses = await self._cluster.ask_every_broker(
            lambda: messages.list_transactions([OPEN_STATE])
        )
        branches: list[Branch] = []
        pooled_ids: set[str] = set()
        for response in responses:
            if response.error_code in messages.COORDINATOR_MOVES:
                raise KafkaUnavailable(
                    f"{self._name} does not list its transactions yet: "
                    f"{code_name(response.error_code)}"
                )
            if response.error_code:
                raise RequestRefused(response.error_code, f"{self._name}: ListTransactions")
            names = [name for name, *_ in response.transaction_states]
            xids = map(Xid.parse, names)
            branches += [Branch(xid, self._name) for xid in xids if xid and xid.log == log]
            pooled_ids |= {name for name in names if is_used_again(name, log)}
        if leaders_before != await self._state_leaders():
            raise KafkaUnavailable(
                f"{self._name}: transaction coordinators moved during the listing"
            )
        return branches + await self._noted(pooled_ids, log)

    async def _noted(self, transactional_ids: Collection[str], log: LogId) -> list[Branch]:
        """Return the branches assigned to these pooled ids. Call after listing the ids as open.

        If an id was reassigned in between, the later branch is returned, which is or will be open.
        An id without an assignment, for example after restoring an old backup of the log, gets a
        placeholder Xid that the log treats as forgotten, so that an operator decides.
        """
        if self._ids is None:
            return []
        assignments = {
            entry.transactional_id: entry for entry in await self._ids.uses(transactional_ids)
        }
        branches = []
        for name in sorted(transactional_ids):
            assignment = assignments.get(name)
            if assignment is not None:
                token = BranchToken(assignment.producer_id, assignment.epoch, transactional_id=name)
                branches.append(Branch(assignment.branch, self._name, token.encode()))
                continue
            description = await self._cluster.describe(name)
            if description is not None and description.state == OPEN_STATE:
                producer = description.producer
                token = BranchToken(producer.producer_id, producer.epoch, transactional_id=name)
                branches.append(Branch(unknown_branch(name, log), self._name, token.encode()))
        return branches

    async def located(self, branch: Branch) -> Branch:
        """Return the branch with a token filled in if it uses a pooled id."""
        token = await self._token(branch)
        return branch if token is None else replace(branch, token=token.encode())

    async def _token(self, branch: Branch) -> BranchToken | None:
        """Return the vote's token, or else one built from the branch's pooled id assignment."""
        token = BranchToken.decode(branch.token)
        if token is not None or self._ids is None:
            return token
        assignment = await self._ids.use_of(branch.xid)
        if assignment is None:
            return None
        return BranchToken(
            assignment.producer_id, assignment.epoch, transactional_id=assignment.transactional_id
        )

    # Completion.

    async def _end(
        self, transactional_id: str, token: BranchToken | None, *, commit: bool, fresh: bool
    ) -> _End:
        """Send EndTxn until the transaction is finished, by this call or earlier. Never OPEN.

        Unless `fresh`, cached leaders are trusted, since a process that has just written knows
        them.
        """
        if token is None:
            description = await self._cluster.describe(transactional_id)
            status = read_state(description, None)
            if status is not Fate.OPEN or description is None:
                return _End(status, description)
            saved, partitions = description.producer, list(description.partitions)
        else:
            saved = token.producer
            partitions = [(written.topic, written.partition) for written in token.written]
            await self._need_coordinators(token.groups, fresh=fresh)
        await self._need_leaders(partitions, fresh=fresh)
        retry = Patience(self._cluster.request_timeout)
        effective_token = token or BranchToken(saved.producer_id, saved.epoch)
        request = _end_request(transactional_id, effective_token, commit=commit)
        while True:
            response = await self._cluster.ask_coordinator(transactional_id, request, retry.left)
            code = response.error_code
            match read_end(code):
                case Meaning.DONE:
                    self._goes_on(effective_token, response)
                    return _End(Fate.COMMITTED if commit else Fate.ABORTED)
                case Meaning.REFUSED:
                    raise RequestRefused(code, f"{self._name}: EndTxn of {transactional_id}")
                case Meaning.LOOK:
                    description = await self._cluster.describe(transactional_id)
                    status = _fate(description, effective_token)
                    if await self._is_given_on(effective_token):
                        status = Fate.PASSED
                    if status is not Fate.OPEN:
                        return _End(status, description, code)
            if not await retry.pause():
                raise KafkaUnavailable(
                    f"{self._name}: EndTxn of {transactional_id}: {code_name(code)}"
                )

    async def _abort(self, token: BranchToken, description: Described) -> Ending:
        """Abort a branch with a pooled id. EndTxn v5 also fences its producer."""
        transactional_id, saved = token.transactional_id, token.producer
        if description.producer == saved:
            await self._need_leaders(description.partitions, fresh=True)
        outcome = await self._end(transactional_id, token, commit=False, fresh=True)
        if outcome.fate is not Fate.COMMITTED:
            return FINISHED
        conclusion = "it was committed although the decision is to abort"
        details = evidence(transactional_id, saved, outcome.described, outcome.code, conclusion)
        return Ending(EndingKind.HEURISTIC_COMMIT, details)

    def _goes_on(self, token: BranchToken, response: Any) -> None:
        if token.transactional_id and self._ids is not None:
            next_producer = Producer(response.producer_id, response.producer_epoch)
            self._ids.goes_on(token.transactional_id, token.producer, next_producer)

    async def _is_given_on(self, token: BranchToken) -> bool:
        if not token.transactional_id or self._ids is None:
            return False
        return await self._ids.is_given_on(token.transactional_id, token.producer)

    async def _fence(
        self,
        transactional_id: str,
        saved: Producer | None,
        status: Fate,
        description: Described | None,
    ) -> None:
        """Abort any open transaction, and ensure that the saved producer cannot start another."""
        if status is Fate.FENCED:
            return
        is_ended = status is Fate.ABORTED and description is not None
        if is_ended and description is not None and not may_still_write(description, saved):
            return
        await self._cluster.init_producer_id(transactional_id, FENCE_TIMEOUT_MS)

    async def _need_leaders(self, partitions: Iterable[tuple[str, int]], *, fresh: bool) -> None:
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

    async def _need_coordinators(self, groups: Iterable[str], *, fresh: bool) -> None:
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

    def _are_led(self, token: BranchToken) -> bool:
        """Return whether the cache has a leader for everything the branch wrote to."""
        leader = self._cluster.leader
        return all(
            leader(written.topic, written.partition) is not None for written in token.written
        ) and all(map(self._cluster.has_group_coordinator, token.groups))

    # Verification.

    async def _lost(self, token: BranchToken) -> str:
        """Describe the branch's deleted records, or return "". Unauthorized topics are skipped."""
        lost = []
        for written in token.written:
            try:
                problem = await self._look(written)
            except RequestRefused as error:
                if right_needed(error.code):
                    continue
                if error.code != Code.UNKNOWN_TOPIC_OR_PARTITION:
                    raise
                problem = "the topic or the partition is deleted"
            if problem:
                lost.append(f"{written.topic}/{written.partition}: {problem}")
        return "; ".join(lost)

    async def _look(self, written: Written) -> str:
        retry = Patience(self._cluster.request_timeout)
        while True:
            try:
                return await self._gone(written)
            except KafkaUnavailable:  # for example, the leader has just changed
                if not await retry.pause():
                    raise

    async def _gone(self, written: Written) -> str:
        leaders = (await self._cluster.topic(written.topic)).leaders
        leader = leaders.get(written.partition)
        if leader is None:
            where = f"{written.topic}/{written.partition}"
            raise KafkaUnavailable(f"{self._name}: {where} has no leader")
        if written.offset < 0:
            return ""
        start = await self._offset(leader, written, messages.EARLIEST)
        end = await self._offset(leader, written, messages.LATEST)
        last = written.offset + written.count - 1
        if written.offset < start:
            return f"offsets {written.offset} to {last} were written, the log starts at {start}"
        if last >= end:
            return f"offsets {written.offset} to {last} were written, the log ends at {end}"
        return ""

    async def _offset(self, leader: int, written: Written, when: int) -> int:
        request = messages.list_offsets({written.topic: [written.partition]}, when)
        response = await self._cluster.ask(leader, request)
        ((_, ((_, code, _, offset),)),) = response.topics
        if code in (Code.NOT_LEADER_OR_FOLLOWER, Code.LEADER_NOT_AVAILABLE):
            raise KafkaUnavailable(f"{self._name}: {written.topic}: {code_name(code)}")
        if code:
            raise RequestRefused(code, f"{self._name}: ListOffsets of {written.topic}")
        listed_offset: int = offset
        return listed_offset

    async def _check_right(self, log: LogId) -> None:
        """Raise unless the principal may describe this log's ids, by probing an unused one."""
        await self._cluster.describe(Xid.prefix(log))

    async def _state_leaders(self) -> Sequence[tuple[int, int]]:
        """Return the leader of each `__transaction_state` partition. Raises if one has none."""
        try:
            topic = await self._cluster.topic(TRANSACTION_STATE)
        except RequestRefused as error:
            if error.code == Code.UNKNOWN_TOPIC_OR_PARTITION:
                return ()  # there has never been a transaction
            raise
        missing = [number for number in topic.partitions if number not in topic.leaders]
        if missing:
            raise KafkaUnavailable(
                f"{self._name}: the transactions of partitions {missing} of {TRANSACTION_STATE} "
                "cannot be listed: they have no leader"
            )
        return sorted(topic.leaders.items())


def is_used_again(transactional_id: str, log: LogId) -> bool:
    """Return whether a transactional id belongs to this log's pool of reusable ids."""
    prefix = Xid.prefix(log)
    return transactional_id.startswith(prefix) and bool(
        _DIGITS.fullmatch(transactional_id.removeprefix(prefix))
    )


def unknown_branch(transactional_id: str, log: LogId) -> Xid:
    """Return an Xid for a transaction that is open under a pooled id with no assignment."""
    digits = transactional_id.removeprefix(Xid.prefix(log))
    transaction = TransactionId(f"{id_floor(0)[:24]}{digits[:12]}")
    return Xid(log, MemberId("0" * 16), transaction, BranchId(digits))


def _end_request(transactional_id: str, token: BranchToken, *, commit: bool) -> Request:
    build_request = messages.end_and_go_on if token.transactional_id else messages.end_transaction
    return build_request(transactional_id, token.producer_id, token.epoch, commit=commit)


def _fate(description: Described | None, token: BranchToken) -> Fate:
    if token.transactional_id:
        return read_state(description, token.producer, goes_on=True)
    return read_state(description, token.producer)


def _against_commit(transactional_id: str, saved: Producer | None, outcome: _End) -> Ending:
    """Return the heuristic outcome of a branch that should have committed but did not."""
    kind, conclusion = (
        EndingKind.HEURISTIC_ROLLBACK,
        "it was aborted although the decision is to commit",
    )
    description = outcome.described
    if outcome.fate is Fate.UNKNOWN:
        kind = EndingKind.HEURISTIC_HAZARD
        conclusion = "it is not known whether it was committed; "
        if description is None:
            conclusion += (
                "it ended longer ago than transactional.id.expiration.ms, or never existed"
            )
        elif saved is None:
            conclusion += "its producer was never recorded"
        else:
            conclusion += "another client initialized a producer with its id"
    elif outcome.fate is Fate.FENCED:
        conclusion += ", by a Syncpoint rollback"
    elif description is not None and saved is not None and description.producer.epoch > saved.epoch:
        conclusion += f", by the broker, after its timeout of {description.timeout_ms} ms"
    return Ending(kind, evidence(transactional_id, saved, description, outcome.code, conclusion))
