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
from collections.abc import Collection, Iterable, KeysView, Mapping

import msgspec

from syncpoint.coordinator.errors import ProtocolError
from syncpoint.coordinator.model import BranchId, LogId, MemberId, Xid
from syncpoint.coordinator.participant import Binding, Notes
from syncpoint.coordinator.runtime import failpoint
from syncpoint.coordinator.transaction.transaction import GlobalTransaction
from syncpoint.participants.kafka import messages
from syncpoint.participants.kafka.cluster import Cluster, Described, KafkaUnavailable, Producer
from syncpoint.participants.kafka.features import TRANSACTION_VERSION
from syncpoint.participants.kafka.messages import Code, code_name
from syncpoint.participants.kafka.patience import Patience

VERSION_NEEDED = 2
"""Lowest `transaction.version` at which ids can be pooled."""

EPOCH_MOST = 2**15 - 2
"""At this epoch the next EndTxn changes the producer id, so no transaction is opened with it."""

SPARE = 2
"""Number of idle ids above which one is reused without waiting for its markers to be written."""
REST_SECONDS = 0.05

KNOWN_SECONDS = 60.0
"""Idle time after which an id is checked before reuse, since brokers eventually expire ids."""

LOOK_SECONDS = 1.0
"""Seconds for which the live members and the cluster's feature levels are cached."""

TAKEN_OVER_AT_MOST = 4
"""Number of abandoned ids to try before creating a new one."""

_ENDED = ("Empty", "CompleteCommit", "CompleteAbort")


class Use(msgspec.Struct, frozen=True, array_like=True):
    """Decision log entry: the branch and producer that use a pooled id, or last used it."""

    transactional_id: str
    timeout_ms: int
    producer_id: int
    epoch: int
    xid: str

    @property
    def producer(self) -> Producer:
        return Producer(self.producer_id, self.epoch)

    @property
    def branch(self) -> Xid:
        xid = Xid.parse(self.xid)
        if xid is None:
            raise ProtocolError(f"{self.xid!r} in the decision log is not a branch id")
        return xid


class Id:
    """A pooled id owned by this process, with the producer for its next transaction.

    `key` and `stored_value` are its encoded assignment in the decision log.
    """

    __slots__ = (
        "ended_at", "has_ended", "is_noted", "name", "note", "producer", "timeout_ms",
        "transaction", "transactional_id",
    )  # fmt: skip

    def __init__(
        self,
        name: str,
        note: str | None,
        transactional_id: str,
        timeout_ms: int,
        producer: Producer,
    ) -> None:
        self.name = name
        self.note = note
        self.is_noted = True
        """True if `stored_value` matches the log. Otherwise it must be read again first."""
        self.transactional_id = transactional_id
        self.timeout_ms = timeout_ms
        self.producer = producer
        self.has_ended = False
        """True once the broker has returned the next producer."""
        self.ended_at = asyncio.get_running_loop().time()
        """When its last transaction finished, or when it was created or taken over."""
        self.transaction: GlobalTransaction | None = None
        """For a last resource, its transaction, whose outcome must be logged before the id is
        reused.
        """


class Ids:
    """The pooled ids of one participant in one process, used on one event loop."""

    def __init__(self, participant: str, cluster: Cluster, binding: Binding) -> None:
        self._cluster = cluster
        self._log: LogId = binding.log
        self._member: MemberId = binding.member
        self._notes: Notes | None = binding.notes
        self._participant = participant
        self._loop = asyncio.get_running_loop()
        self._looking = asyncio.Lock()
        self._look_at = 0.0
        self._living: Collection[MemberId] | None = None
        self._idle: defaultdict[int, deque[Id]] = defaultdict(deque)
        self._used: dict[BranchId, Id] = {}
        self._ours: set[str] = set()
        """Assignment keys of the ids that are in use or idle in this process."""

    # For branches of this process.

    async def take(
        self, xid: Xid, timeout_ms: int, seconds: float, transaction: GlobalTransaction | None
    ) -> Id | None:
        """Acquire an id for exclusive use by a branch, or return None if pooling is unavailable.

        Pass `transaction` for a last resource. Raises `KafkaUnavailable`, `LogUnavailable` or any
        error of `KafkaCluster.init_producer_id`, in which case nothing is open.
        """
        if self._notes is None or not await self._can_be_used_again():
            return None
        while True:
            pooled = self._rested(timeout_ms) or await self._taken_over(self._notes, timeout_ms)
            pooled = pooled or await self._made(timeout_ms, seconds)
            if await self._noted(self._notes, pooled, xid):
                pooled.transaction = transaction
                self._used[xid.branch] = pooled
                return pooled
            self._ours.discard(pooled.name)  # taken over by a process that considered this one dead

    def goes_on(self, transactional_id: str, ended: Producer, next_producer: Producer) -> None:
        """Record the producer that the broker returned on finishing the transaction of `ended`."""
        for pooled in self._used.values():
            if pooled.transactional_id == transactional_id and pooled.producer == ended:
                pooled.producer, pooled.has_ended = next_producer, True

    def release(self, branch: BranchId, *, is_unused: bool = False) -> None:
        """Release the id of a branch that finished as decided or never opened a transaction."""
        pooled = self._used.pop(branch, None)
        if pooled is None:
            return
        if pooled.has_ended or is_unused:
            pooled.ended_at, pooled.has_ended = self._loop.time(), False
            self._rest(pooled)
        else:
            self._ours.discard(pooled.name)  # the next owner asks the broker for its producer

    @property
    def held(self) -> KeysView[BranchId]:
        """The branches of this process that hold an id."""
        return self._used.keys()

    # For branches of any process.

    async def uses(self, transactional_ids: Collection[str]) -> list[Use]:
        """Return the current or last assignments of these ids."""
        if not transactional_ids:
            return []
        return [
            assignment
            for assignment in await self._read()
            if assignment.transactional_id in transactional_ids
        ]

    async def use_of(self, xid: Xid) -> Use | None:
        """Return a branch's assignment, or None if its id has been reassigned."""
        name = str(xid)
        return next(
            (assignment for assignment in await self._read() if assignment.xid == name), None
        )

    async def is_given_on(self, transactional_id: str, producer: Producer) -> bool:
        """Return whether the id is now assigned to a later branch than that of `producer`."""
        assignments = await self.uses([transactional_id])
        return any(assignment.producer != producer for assignment in assignments)

    # Internals.

    async def _read(self) -> Iterable[Use]:
        notes = {} if self._notes is None else await self._notes.read()
        return [_decoded(note) for _, note in self._of_ours(notes)]

    def _of_ours(self, notes: Mapping[str, str]) -> list[tuple[str, str]]:
        return [
            entry for entry in notes.items() if entry[0].rpartition("/")[0] == self._participant
        ]

    async def _can_be_used_again(self) -> bool:
        """Return whether ids can be pooled.

        That needs `transaction.version` 2, and every live member must be able to read assignments.
        """
        if self._loop.time() >= self._look_at:
            async with self._looking:
                if self._loop.time() >= self._look_at:
                    assert self._notes is not None
                    levels = await self._cluster.features()
                    is_supported = levels.get(TRANSACTION_VERSION, 0) >= VERSION_NEEDED
                    self._living = await self._notes.living() if is_supported else None
                    self._look_at = self._loop.time() + LOOK_SECONDS
        return self._living is not None

    def _rested(self, timeout_ms: int) -> Id | None:
        """Remove and return the id that has been idle longest, if it is ready for reuse."""
        idle = self._idle[timeout_ms]
        for _ in range(len(idle)):
            pooled = idle.popleft()
            if pooled.transaction is not None and not pooled.transaction.has_ended:
                idle.append(pooled)
                continue
            if len(idle) >= SPARE or self._loop.time() - pooled.ended_at >= REST_SECONDS:
                return pooled
            idle.appendleft(pooled)
            break
        return None

    def _rest(self, pooled: Id) -> None:
        self._idle[pooled.timeout_ms].append(pooled)

    async def _noted(self, notes: Notes, pooled: Id, xid: Xid) -> bool:
        """Store the id's assignment to `xid`. Returns False if another process changed it first."""
        try:
            if not pooled.is_noted:
                pooled.note = (await notes.read()).get(pooled.name)
            pooled.is_noted = False
            if self._loop.time() - pooled.ended_at > KNOWN_SECONDS:
                await self._see_if_known(pooled)
            needs_new_epoch = pooled.producer.epoch >= EPOCH_MOST or (
                pooled.note is not None and _decoded(pooled.note).producer == pooled.producer
            )
            if needs_new_epoch and not await self._renewed(notes, pooled):
                return False
            note = _encoded(pooled, xid)
            failpoint.reach("note:before", self)
            stored = await notes.exchange(pooled.name, note, pooled.note)
            failpoint.reach("note:after", self)
        except BaseException:
            self._rest(pooled)
            raise
        pooled.note, pooled.is_noted = note, True
        return stored == note

    async def _made(self, timeout_ms: int, seconds: float) -> Id:
        """Create a new id. If the response is lost, the id is never used."""
        digits = secrets.token_hex(8)
        transactional_id = f"{Xid.prefix(self._log)}{digits}"
        producer = await self._cluster.init_producer_id(transactional_id, timeout_ms, seconds)
        name = f"{self._participant}/{digits}"
        self._ours.add(name)
        return Id(name, None, transactional_id, timeout_ms, producer)

    async def _see_if_known(self, pooled: Id) -> None:
        """Replace an id that the brokers have expired with a new one under the same key."""
        if await self._cluster.describe(pooled.transactional_id) is None:
            created = await self._made(pooled.timeout_ms, self._cluster.request_timeout)
            self._ours.discard(created.name)
            pooled.transactional_id, pooled.producer = created.transactional_id, created.producer
        pooled.ended_at = self._loop.time()

    async def _taken_over(self, notes: Notes, timeout_ms: int) -> Id | None:
        """Take over an id left by a dead process, or whose last branch was finished elsewhere."""
        candidates = [(*entry, _decoded(entry[1])) for entry in self._of_ours(await notes.read())]
        others = {assignment.branch.member for *_, assignment in candidates} - {self._member}
        if not others <= set(self._living or ()):
            self._living = await notes.living()  # members may have joined since the last check
        live_members = self._living
        if live_members is None:
            return None
        random.shuffle(candidates)
        attempts = 0
        for name, note, assignment in candidates:
            is_ours = assignment.branch.member == self._member
            if assignment.timeout_ms != timeout_ms or (
                assignment.branch.member in live_members and not is_ours
            ):
                continue
            if name in self._ours or attempts == TAKEN_OVER_AT_MOST:
                continue
            attempts += 1
            self._ours.add(name)
            try:
                taken = await self._take_over(notes, name, note, assignment)
            except BaseException:
                self._ours.discard(name)
                raise
            if taken is not None:
                return taken
            self._ours.discard(name)
        return None

    async def _take_over(self, notes: Notes, name: str, note: str, assignment: Use) -> Id | None:
        is_ours = assignment.branch.member == self._member
        if not await notes.has_ended(assignment.branch, abort=not is_ours):
            return None
        description = await self._cluster.describe(assignment.transactional_id)
        if description is None:  # expired; InitProducerId may only be sent for a new id
            created = await self._made(assignment.timeout_ms, self._cluster.request_timeout)
            self._ours.discard(created.name)
            created.name, created.note = name, note
            return created
        if description.state not in _ENDED:
            return None  # left for the recovery sweep
        taken = Id(
            name, note, assignment.transactional_id, assignment.timeout_ms, description.producer
        )
        return taken if await self._renewed(notes, taken) else None

    async def _renewed(self, notes: Notes, pooled: Id) -> bool:
        """Bump the epoch of an id whose last branch finished. Returns False if ownership is lost.

        The assignment is changed first, so that a late query for that branch finds the id
        reassigned.
        """
        assert pooled.note is not None, "the id has never been assigned"
        last = msgspec.structs.replace(_decoded(pooled.note).branch, member=self._member)
        claim = _encoded(pooled, last)
        if await notes.exchange(pooled.name, claim, pooled.note) != claim:
            return False
        pooled.note = claim
        pooled.producer = await self._raised(pooled.transactional_id, pooled.producer)
        return True

    async def _raised(self, transactional_id: str, producer: Producer) -> Producer:
        """Fence `producer` with an empty abort, and return the next producer."""
        producer_fields = transactional_id, producer.producer_id, producer.epoch
        retry = Patience(self._cluster.request_timeout)
        while True:
            request = messages.end_and_go_on(*producer_fields, commit=False)
            response = await self._cluster.ask_coordinator(transactional_id, request, retry.left)
            description = await self._cluster.describe(transactional_id)
            if response.error_code == Code.NONE and _is_settled(description, producer):
                assert description is not None
                return description.producer
            if not await retry.pause():
                error_name = code_name(response.error_code)
                raise KafkaUnavailable(f"{transactional_id} cannot be taken over: {error_name}")


def _is_settled(description: Described | None, before: Producer) -> bool:
    """Return whether the transaction has finished and the id has a new producer."""
    return (
        description is not None and description.state in _ENDED and description.producer != before
    )


def _encoded(pooled: Id, xid: Xid) -> str:
    producer = pooled.producer.producer_id, pooled.producer.epoch
    assignment = Use(pooled.transactional_id, pooled.timeout_ms, *producer, str(xid))
    return msgspec.json.encode(assignment).decode()


def _decoded(note: str) -> Use:
    try:
        return msgspec.json.decode(note, type=Use)
    except msgspec.DecodeError as error:
        raise ProtocolError(
            f"{note!r} in the decision log is not a transactional id assignment: {error}"
        ) from error
