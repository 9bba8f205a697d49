"""Pool of transactional ids that are reused for successive branches.

Brokers remember each id, and each of its producers, for days. From `transaction.version` 2, every
transaction of an id has its own epoch (KIP-890), so a late request for an earlier transaction
cannot affect the next one. Five more rules make reuse safe:

* Before a transaction is opened, its branch and producer are stored in the decision log as the
  id's assignment (a participant note). Recovery can thus map an open id to its branch.
* No two branches are assigned the same producer, even if the first opened nothing: a late EndTxn
  for one would finish the other.
* An id is reassigned only once its last branch has finished as decided, or can never commit.
* The process whose compare-and-set replaces the assignment owns the id. Only one succeeds, even
  if two processes consider each other dead.
* InitProducerId is sent once, before any other process knows the id, because a late duplicate
  would abort the open transaction. A process that takes over an id bumps the epoch with an empty
  abort instead, which has no effect if the epoch has changed in the meantime.
"""

from __future__ import annotations

import asyncio
import random
import secrets
from collections import defaultdict, deque
from collections.abc import Awaitable, Callable, Collection, Iterable, KeysView, Mapping

import msgspec

from syncpoint.coordinator.errors import ProtocolError
from syncpoint.coordinator.model import BranchId, LogId, MemberId, Xid
from syncpoint.coordinator.participant import ParticipantBinding, SharedMetadata
from syncpoint.coordinator.runtime import failpoint
from syncpoint.coordinator.transaction.transaction import RunningTransaction

from ..client import requests
from ..client.cluster import (
    KafkaCluster,
    KafkaUnavailable,
    ProducerIdAndEpoch,
    TransactionDescription,
)
from ..client.pool import RequestRetryBudget
from ..client.requests import TRANSACTION_VERSION, KafkaErrorCode, format_error_code

MIN_TRANSACTION_VERSION = 2
"""Lowest `transaction.version` at which ids can be pooled."""

DIRECT_ID_PREFIX = "relay-"
"""Follows the log's prefix in the ids of direct rounds, which recovery ignores."""

MAX_EPOCH = 2**15 - 2
"""At this epoch the next EndTxn changes the producer id, so no transaction is opened with it."""

MAX_COOLING_IDS = 2
"""Number of idle ids above which one is reused without waiting for its markers to be written."""
COOLDOWN_SECONDS = 0.05

REVALIDATE_AFTER_SECONDS = 60.0
"""Idle time after which an id is checked before reuse, since brokers eventually expire ids."""

CLUSTER_CHECK_INTERVAL = 1.0
"""Seconds for which the live members and the cluster's feature levels are cached."""

MAX_TAKEOVER_ATTEMPTS = 4
"""Number of abandoned ids to try before creating a new one."""

_FINISHED_STATES = ("Empty", "CompleteCommit", "CompleteAbort")


class TransactionalIdPool:
    """The pooled ids of one participant in one process, used on one event loop."""

    def __init__(
        self, participant: str, cluster: KafkaCluster, binding: ParticipantBinding
    ) -> None:
        self._cluster = cluster
        self._log: LogId = binding.log
        self._member: MemberId = binding.member
        self._notes: SharedMetadata | None = binding.notes
        self.key_prefix = participant
        """Starts the keys of assignments. It differs between two clusters of one name."""
        self._loop = asyncio.get_running_loop()
        self._check_lock = asyncio.Lock()
        self._next_check_at = 0.0
        self._has_noted_single_use = False
        self._live_members: Collection[MemberId] | None = None
        self._idle: defaultdict[int, deque[PooledTransactionalId]] = defaultdict(deque)
        self._in_use: dict[BranchId, PooledTransactionalId] = {}
        self._owned_keys: set[str] = set()
        """Assignment keys of the ids that are in use or idle in this process."""
        self.has_open_records: Callable[[int], Awaitable[bool]] | None = None
        """Asks the partitions whether a producer id still has records without an end marker."""

    # For branches of this process.

    async def acquire(
        self, xid: Xid, timeout_ms: int, seconds: float, transaction: RunningTransaction | None
    ) -> PooledTransactionalId | None:
        """Acquire an id for exclusive use by a branch, or return None if pooling is unavailable.

        Pass `transaction` for a last resource. Raises `KafkaUnavailable`, `LogUnavailable` or any
        error of `KafkaCluster.init_producer_id`, in which case nothing is open.
        """
        if self._notes is None or not await self._is_pooling_available():
            return None
        while True:
            pooled = (
                self._pop_idle(timeout_ms)
                or await self._take_over_any(self._notes, timeout_ms)
                or await self._create(timeout_ms, seconds)
            )
            if await self._assign(self._notes, pooled, xid):
                pooled.transaction = transaction
                self._in_use[xid.branch] = pooled
                return pooled
            # A process that considered this one dead has taken over the id.
            self._owned_keys.discard(pooled.key)

    async def is_available(self) -> bool:
        """Return whether `acquire` would return an id. Raises like `acquire`."""
        return self._notes is not None and await self._is_pooling_available()

    def record_next_producer(
        self, transactional_id: str, ended: ProducerIdAndEpoch, next_producer: ProducerIdAndEpoch
    ) -> None:
        """Record the producer that the broker returned on finishing the transaction of `ended`."""
        for pooled in self._in_use.values():
            if pooled.transactional_id == transactional_id and pooled.producer == ended:
                pooled.producer = next_producer
                pooled.has_ended = True

    def release(self, branch: BranchId, *, is_unused: bool = False) -> None:
        """Release the id of a branch that finished as decided or never opened a transaction."""
        pooled = self._in_use.pop(branch, None)
        if pooled is None:
            return
        if pooled.has_ended or is_unused:
            pooled.ended_at = self._loop.time()
            pooled.has_ended = False
            self._push_idle(pooled)
        else:
            self._owned_keys.discard(pooled.key)  # the next owner asks the broker for its producer

    def disown(self, branch: BranchId) -> None:
        """Give up a branch's id, so that its next user first checks its state at the broker."""
        if pooled := self._in_use.pop(branch, None):
            self._owned_keys.discard(pooled.key)

    @property
    def held(self) -> KeysView[BranchId]:
        """The branches of this process that hold an id."""
        return self._in_use.keys()

    # For branches of any process.

    async def get_assignments(self, transactional_ids: Collection[str]) -> list[IdAssignment]:
        """Return the current or last assignments of these ids."""
        if not transactional_ids:
            return []
        return [
            assignment
            for assignment in await self._read_assignments()
            if assignment.transactional_id in transactional_ids
        ]

    async def find_assignment(self, xid: Xid) -> IdAssignment | None:
        """Return a branch's assignment, or None if its id has been reassigned."""
        name = str(xid)
        return next(
            (assignment for assignment in await self._read_assignments() if assignment.xid == name),
            None,
        )

    async def is_reassigned(self, transactional_id: str, producer: ProducerIdAndEpoch) -> bool:
        """Return whether the id is now assigned to a later branch than that of `producer`."""
        assignments = await self.get_assignments([transactional_id])
        return any(assignment.producer != producer for assignment in assignments)

    async def note_single_use(self) -> None:
        """Store that this participant begins transactions, which no assignment would show."""
        if self._notes is not None and not self._has_noted_single_use:
            await self._notes.exchange(self._single_use_key, "1", None)
            self._has_noted_single_use = True

    async def may_have_been_used(self) -> bool:
        """Return False if the log has neither an assignment nor the entry of `note_single_use`."""
        if self._notes is None:
            return True
        notes = await self._notes.read()
        return self._single_use_key in notes or bool(self._own_entries(notes))

    # Internals.

    @property
    def _single_use_key(self) -> str:
        return f"{self.key_prefix}/ids/single-use"  # an assignment's key has only one slash

    async def _read_assignments(self) -> Iterable[IdAssignment]:
        """Include other participants' assignments, since brokers list all ids of the log."""
        notes = {} if self._notes is None else await self._notes.read()
        start = f'["{Xid.prefix(self._log)}'
        entries = {key: note for key, note in notes.items() if note.startswith(start)}
        entries.update(self._own_entries(notes))
        return [_decode_assignment(note) for note in entries.values()]

    def _own_entries(self, notes: Mapping[str, str]) -> list[tuple[str, str]]:
        return [entry for entry in notes.items() if entry[0].rpartition("/")[0] == self.key_prefix]

    async def _is_pooling_available(self) -> bool:
        """Return whether ids can be pooled, which needs `transaction.version` 2."""
        if self._loop.time() >= self._next_check_at:
            async with self._check_lock:
                if self._loop.time() >= self._next_check_at:
                    assert self._notes is not None
                    levels = await self._cluster.features()
                    is_supported = levels.get(TRANSACTION_VERSION, 0) >= MIN_TRANSACTION_VERSION
                    self._live_members = await self._notes.living() if is_supported else None
                    self._next_check_at = self._loop.time() + CLUSTER_CHECK_INTERVAL
        return self._live_members is not None

    def _pop_idle(self, timeout_ms: int) -> PooledTransactionalId | None:
        """Remove and return the id that has been idle longest, if it is ready for reuse."""
        idle = self._idle[timeout_ms]
        for _ in range(len(idle)):
            pooled = idle.popleft()
            # Until a last resource's outcome is logged, the id's state is its only evidence.
            if pooled.transaction is not None and not pooled.transaction.has_ended:
                idle.append(pooled)
                continue
            if (
                len(idle) >= MAX_COOLING_IDS
                or self._loop.time() - pooled.ended_at >= COOLDOWN_SECONDS
            ):
                return pooled
            idle.appendleft(pooled)
            break
        return None

    def _push_idle(self, pooled: PooledTransactionalId) -> None:
        self._idle[pooled.timeout_ms].append(pooled)

    async def _assign(self, notes: SharedMetadata, pooled: PooledTransactionalId, xid: Xid) -> bool:
        """Store the id's assignment to `xid`. Returns False if another process changed it first."""
        try:
            if not pooled.is_synced:
                found = (await notes.read()).get(pooled.key)
                if self._is_taken_over(pooled, found):
                    return False
                pooled.stored_value = found
            # A write that raises may still have been applied.
            pooled.is_synced = False
            if self._loop.time() - pooled.ended_at > REVALIDATE_AFTER_SECONDS:
                await self._replace_if_expired(pooled)
            needs_new_epoch = pooled.producer.epoch >= MAX_EPOCH or (
                pooled.stored_value is not None
                and _decode_assignment(pooled.stored_value).producer == pooled.producer
            )
            if needs_new_epoch and not await self._renew(notes, pooled):
                return False
            note = _encode_assignment(pooled, xid)
            failpoint.reach("note:before", self)
            stored = await notes.exchange(pooled.key, note, pooled.stored_value)
            failpoint.reach("note:after", self)
        except BaseException:
            self._push_idle(pooled)
            raise
        pooled.stored_value = note
        pooled.is_synced = True
        return stored == note

    def _is_taken_over(self, pooled: PooledTransactionalId, found: str | None) -> bool:
        """Return whether a reread assignment was changed by another process.

        Every assignment names the member that wrote it, which identifies an unanswered write.
        """
        if found is None or found == pooled.stored_value:
            return False
        return _decode_assignment(found).branch.member != self._member

    async def _create(self, timeout_ms: int, seconds: float) -> PooledTransactionalId:
        """Create a new id. If the response is lost, the id is never used."""
        digits = secrets.token_hex(8)
        transactional_id = f"{Xid.prefix(self._log)}{digits}"
        producer = await self._cluster.init_producer_id(transactional_id, timeout_ms, seconds)
        name = f"{self.key_prefix}/{digits}"
        self._owned_keys.add(name)
        return PooledTransactionalId(name, None, transactional_id, timeout_ms, producer)

    async def _replace_if_expired(self, pooled: PooledTransactionalId) -> None:
        """Replace an id that the brokers have expired with a new one under the same key."""
        if await self._cluster.describe(pooled.transactional_id) is None:
            created = await self._create(pooled.timeout_ms, self._cluster.request_timeout)
            self._owned_keys.discard(created.key)
            pooled.transactional_id = created.transactional_id
            pooled.producer = created.producer
        pooled.ended_at = self._loop.time()

    async def _take_over_any(
        self, notes: SharedMetadata, timeout_ms: int
    ) -> PooledTransactionalId | None:
        """Take over an id left by a dead process, or whose last branch was finished elsewhere."""
        candidates = [
            (*entry, _decode_assignment(entry[1]))
            for entry in self._own_entries(await notes.read())
        ]
        others = {assignment.branch.member for *_, assignment in candidates} - {self._member}
        if not others <= set(self._live_members or ()):
            # Members may have joined since the last check.
            self._live_members = await notes.living()
        live_members = self._live_members
        if live_members is None:
            return None
        random.shuffle(candidates)
        attempts = 0
        for name, note, assignment in candidates:
            if not assignment.transactional_id.startswith(Xid.prefix(self._log)):
                continue  # from a backup, whose original may still use the id
            if assignment.timeout_ms != timeout_ms:
                continue  # only InitProducerId could change the timeout
            owner = assignment.branch.member
            if owner != self._member and owner in live_members:
                continue
            if name in self._owned_keys or attempts == MAX_TAKEOVER_ATTEMPTS:
                continue
            attempts += 1
            self._owned_keys.add(name)
            try:
                taken = await self._take_over(notes, name, note, assignment)
            except BaseException:
                self._owned_keys.discard(name)
                raise
            if taken is not None:
                return taken
            self._owned_keys.discard(name)
        return None

    async def _take_over(
        self, notes: SharedMetadata, name: str, note: str, assignment: IdAssignment
    ) -> PooledTransactionalId | None:
        is_ours = assignment.branch.member == self._member
        if not await notes.has_ended(assignment.branch, abort=not is_ours):
            return None
        description = await self._cluster.describe(assignment.transactional_id)
        if description is None:  # expired; InitProducerId may only be sent for a new id
            created = await self._create(assignment.timeout_ms, self._cluster.request_timeout)
            self._owned_keys.discard(created.key)
            created.key = name
            created.stored_value = note
            return created
        if description.state not in _FINISHED_STATES:
            return None  # left for the recovery sweep
        if self.has_open_records and await self.has_open_records(description.producer.producer_id):
            return None  # a marker is lost, and our next one would end those records too
        taken = PooledTransactionalId(
            name, note, assignment.transactional_id, assignment.timeout_ms, description.producer
        )
        return taken if await self._renew(notes, taken) else None

    async def _renew(self, notes: SharedMetadata, pooled: PooledTransactionalId) -> bool:
        """Bump the epoch of an id whose last branch finished. Returns False if ownership is lost.

        The assignment is changed first, so that a late query for that branch finds the id
        reassigned.
        """
        assert pooled.stored_value is not None, "the id has never been assigned"
        last = msgspec.structs.replace(
            _decode_assignment(pooled.stored_value).branch, member=self._member
        )
        claim = _encode_assignment(pooled, last)
        if await notes.exchange(pooled.key, claim, pooled.stored_value) != claim:
            return False
        pooled.stored_value = claim
        pooled.producer = await self._bump_epoch(pooled.transactional_id, pooled.producer)
        return True

    async def _bump_epoch(
        self, transactional_id: str, producer: ProducerIdAndEpoch
    ) -> ProducerIdAndEpoch:
        """Fence `producer` with an empty abort, and return the next producer."""
        producer_fields = transactional_id, producer.producer_id, producer.epoch
        retry = RequestRetryBudget(self._cluster.request_timeout)
        while True:
            request = requests.end_transaction_v5(*producer_fields, commit=False)
            response = await self._cluster.request_coordinator(
                transactional_id, request, retry.remaining
            )
            description = await self._cluster.describe(transactional_id)
            if response.error_code == KafkaErrorCode.NONE and _is_settled(description, producer):
                assert description is not None
                return description.producer
            if not await retry.back_off():
                error_name = format_error_code(response.error_code)
                raise KafkaUnavailable(f"{transactional_id} cannot be taken over: {error_name}")


class PooledTransactionalId:
    """A pooled id owned by this process, with the producer for its next transaction.

    `key` and `stored_value` are its encoded assignment in the decision log.
    """

    __slots__ = (
        "ended_at",
        "has_ended",
        "is_synced",
        "key",
        "producer",
        "stored_value",
        "timeout_ms",
        "transaction",
        "transactional_id",
    )  # fmt: skip

    def __init__(
        self,
        name: str,
        note: str | None,
        transactional_id: str,
        timeout_ms: int,
        producer: ProducerIdAndEpoch,
    ) -> None:
        self.key = name
        self.stored_value = note
        self.is_synced = True
        """True if `stored_value` matches the log. Otherwise it must be read again first."""
        self.transactional_id = transactional_id
        self.timeout_ms = timeout_ms
        self.producer = producer
        self.has_ended = False
        """True once the broker has returned the next producer."""
        self.ended_at = asyncio.get_running_loop().time()
        """When its last transaction finished, or when it was created or taken over."""
        self.transaction: RunningTransaction | None = None
        """For a last resource, its transaction, whose outcome must be logged before the id is
        reused.
        """


class IdAssignment(msgspec.Struct, frozen=True, array_like=True):
    """Decision log entry: the branch and producer that use a pooled id, or last used it."""

    transactional_id: str
    timeout_ms: int
    producer_id: int
    epoch: int
    xid: str

    @property
    def producer(self) -> ProducerIdAndEpoch:
        return ProducerIdAndEpoch(self.producer_id, self.epoch)

    @property
    def branch(self) -> Xid:
        xid = Xid.parse(self.xid)
        if xid is None:
            raise ProtocolError(f"{self.xid!r} in the decision log is not a branch id")
        return xid


def _is_settled(description: TransactionDescription | None, before: ProducerIdAndEpoch) -> bool:
    """Return whether the transaction has finished and the id has a new producer."""
    return (
        description is not None
        and description.state in _FINISHED_STATES
        and description.producer != before
    )


def _encode_assignment(pooled: PooledTransactionalId, xid: Xid) -> str:
    producer = pooled.producer.producer_id, pooled.producer.epoch
    assignment = IdAssignment(pooled.transactional_id, pooled.timeout_ms, *producer, str(xid))
    return msgspec.json.encode(assignment).decode()


def _decode_assignment(note: str) -> IdAssignment:
    try:
        return msgspec.json.decode(note, type=IdAssignment)
    except msgspec.DecodeError as error:
        raise ProtocolError(
            f"{note!r} in the decision log is not a transactional id assignment: {error}"
        ) from error
