"""Interface of the decision log, which holds a write-once register for each transaction.

All safety depends on one primitive: *write a record unless one exists, and return the stored
record*. The first writer wins, and every process follows its decision. `propose` compares the
horizon, the claims and the register and writes them in one atomic step. The package docstring,
`coordinator.log`, defines the horizon and claims.

Every implementation guarantees the following, and `tests/integration/conformance` checks it:

* A result is durable: it survives `kill -9` of every process and a power failure.
* After `LogUnavailable` the proposal may or may not be recorded. Propose again and compare.
* A missing record never means abort.
* `read` and `read_key` are linearizable: they see every write acknowledged before the call.

Transactions use `DecisionLog`. The recovery sweep uses `LogMaintenance` to purge records safely.
Sagas use `Journal`. Every log implements all of them, as `Log`.

A file log that is full reports whether it wrote anything, and if not the branches are rolled back
immediately. A shared log cannot know that, because a request may reach it twice.

A participant's name cannot move to another database while unfinished commits need it. This check
has a gap: in etcd it is a separate step from the change, and with any log a process that still uses
the previous database may commit just afterwards.
"""

from __future__ import annotations

from collections.abc import AsyncIterator, Awaitable, Callable, Collection, Mapping, Sequence
from contextlib import AbstractAsyncContextManager
from functools import partial, wraps
from inspect import ismethod
from typing import Any, Protocol, runtime_checkable

import msgspec

from ..errors import LogUnavailable, ProtocolError
from ..model import (
    BranchId,
    BranchOutcomeKind,
    CarriedEntry,
    Claim,
    Decision,
    DecisionWrite,
    HeldLock,
    LogId,
    LogLocation,
    MemberId,
    SagaStart,
    TransactionId,
    Verdict,
    id_floor,
    id_time_ms,
)
from .journal import Journal

CLOSE_SECONDS = 5.0
"""How long a closing coordinator waits for its last writes, and then for the log to close."""
PAGE_SIZE = 1_000
"""Number of records that are read or purged in one request."""
MAX_FREEZE_SECONDS = 0.5
"""A freeze ends after this long without any action of its holder, which may have stalled."""

KEY_SPACE = "key"
"""The claim namespace of idempotency keys."""

PERMANENT_TIMEOUT_MS = 2**40
"""Timeout of an attempt that is never purged. Such an attempt is only ever replaced."""

_TIMED_METHODS = {
    "decide": ("propose", "record_answer", "name_attempt", "exchange"),
    "read": (
        "read",
        "read_key",
        "scan",
        "resources",
        "attempts",
        "find_key",
        "incidents",
        "operator_decisions",
    ),
    "keep": ("finish", "raise_horizon", "forget", "forget_keys", "register", "swept", "report"),
}
LOG_OPERATION_KINDS = tuple(_TIMED_METHODS)
"""Kinds of timed requests: writes that transactions wait for, reads, and maintenance."""

LatencyObserver = Callable[[str, Awaitable[Any]], Awaitable[Any]]
"""Callback that takes a kind from `LOG_OPERATION_KINDS` and an awaitable, and times it."""


def timed[LogClass: type](cls: LogClass) -> LogClass:
    """Decorate an implementation of `Log` so that its `watch`, if set, times its requests."""
    for kind, names in _TIMED_METHODS.items():
        for name in names:
            setattr(cls, name, _time_method(kind, getattr(cls, name)))
    return cls


def _time_method(kind: str, method: Callable[..., Awaitable[Any]]) -> Callable[..., Awaitable[Any]]:
    # Not a coroutine function, so that a future which the method returns needs no task.
    @wraps(method)
    def wrapper(self: Log, *arguments: Any, **options: Any) -> Awaitable[Any]:
        result = method(self, *arguments, **options)
        return result if self.watch is None else self.watch(kind, result)

    return wrapper


def for_background[Method: Callable[..., Awaitable[Any]]](method: Method) -> Method:
    """Return a log's bound method for writes that no outcome depends on.

    They are not timed, and faults that a test injects into the log later do not affect them.
    """
    if ismethod(method) and (untimed := getattr(method, "__wrapped__", None)) is not None:
        return partial(untimed, method.__self__)  # type: ignore[return-value]
    return method


class Proposal(msgspec.Struct, frozen=True):
    """A decision to record, with the data that is written atomically with it.

    Attributes:
        claims: Keys that the transaction takes. Written only with a commit.
        attachment: Written only with a commit. It is also stored with each claim, where it outlives
            the record.
        sagas: Sagas that start with the commit, or once the last resource of a delegated decision
            commits. A saga id that is taken rejects the proposal like a held claim.
        locks: A commit is recorded only if each lock still has its ticket. Locks are not written.
        ended: A branch that commits in the same write that records the decision.
        description: Names for operators, stored with any verdict; see `coordinator.description`.
        entry: Only for a `ColocatedLog`, and written only with a commit. If its number is taken or
            its predecessor is missing, the proposal is rejected as if the run held the first claim.
    """

    transaction: TransactionId
    decision: Decision
    claims: tuple[Claim, ...] = ()
    attachment: bytes = b""
    sagas: tuple[SagaStart, ...] = ()
    locks: tuple[HeldLock, ...] = ()
    ended: BranchId | None = None
    description: bytes = b""
    entry: CarriedEntry | None = None


class DecisionRecord(msgspec.Struct, frozen=True):
    """The stored decision of a transaction and its progress.

    Attributes:
        answer: The outcome of the last resource of a delegated decision, once it is recorded.
        ended: The branches that are marked complete. Empty if the last resource aborted, because
            the record is then finished.
        description: The description of the proposal. Empty if the record has none.
    """

    transaction: TransactionId
    decision: Decision
    attachment: bytes = b""
    answer: Verdict | None = None
    ended: frozenset[BranchId] = frozenset()
    description: bytes = b""

    @property
    def unresolved(self) -> bool:
        """True if the decision is delegated and the last resource's outcome is not recorded."""
        return self.decision.verdict is Verdict.DELEGATED and self.answer is None

    @property
    def finished(self) -> bool:
        """True if no branch listed in the decision remains to be completed."""
        if self.unresolved:
            return False
        if self.decision.verdict is Verdict.ABORT or self.answer is Verdict.ABORT:
            return True
        return all(branch.id in self.ended for branch in self.decision.branches)


class Recorded(msgspec.Struct, frozen=True):
    """Result of a proposal for which the log holds a decision.

    Attributes:
        record: The stored decision, which may differ from the proposed one.
        created: True if this proposal wrote the record.
    """

    record: DecisionRecord
    created: bool


class BelowHorizon(msgspec.Struct, frozen=True):
    """Result of a proposal whose id is below the horizon: it has no record and can get none."""

    horizon: TransactionId


class ClaimHeld(msgspec.Struct, frozen=True):
    """Result of a proposal that was rejected because another transaction holds a claim.

    For the `claim` of a `SagaStart`, the holder is the run that has the saga's id.
    """

    claim: Claim
    holder: TransactionId


class LockNotHeld(msgspec.Struct, frozen=True):
    """Result of a proposal that was rejected because a lock has another ticket, or none."""

    claim: Claim


ProposalResult = Recorded | BelowHorizon | ClaimHeld | LockNotHeld


class ReadResult(msgspec.Struct, frozen=True):
    """The record of a transaction, if any, and the horizon, read atomically."""

    record: DecisionRecord | None
    horizon: TransactionId


class KeyAttempt(msgspec.Struct, frozen=True):
    """The current attempt under a key. Other callers wait for it until it times out.

    Attributes:
        timeout_ms: The timeout that the owner set, counted from the time in the transaction id.
        member: The owner. If it is dead, other callers need not wait.
    """

    transaction: TransactionId
    timeout_ms: int
    member: MemberId


class KeyState(msgspec.Struct, frozen=True):
    """Snapshot of the state of a key.

    Attributes:
        holder: The transaction that holds the claim.
        committed: True if the holder committed. Otherwise a holder's decision is delegated and the
            outcome of its last resource is not recorded yet.
        attachment: The attachment of the holder's commit.
        attempt: The most recent attempt, which may have ended long ago.
    """

    holder: TransactionId | None = None
    committed: bool = False
    attachment: bytes = b""
    attempt: KeyAttempt | None = None


class UndecodableRecord(msgspec.Struct, frozen=True):
    """A record that cannot be decoded. It blocks its own transaction and affects no other.

    It never counts as absent and is never deleted. `propose` and `read` raise `RecordUnreadable`
    for its id.
    """

    transaction: TransactionId
    reason: str


class ProposalUnstorable(ProtocolError):
    """The log cannot store a proposal, usually because of its size, and has sent none of it."""

    def __init__(self, reason: object) -> None:
        super().__init__(f"the log cannot record this decision: {reason}")


class RecordUnreadable(LogUnavailable):
    """The record of one transaction cannot be decoded; the rest of the log is available.

    As after any `LogUnavailable`, the outcome of the transaction must not be presumed.
    """


class RecordPage(msgspec.Struct, frozen=True):
    """One page of a scan in id order. `after` is the cursor, or None on the last page."""

    records: tuple[DecisionRecord | UndecodableRecord, ...]
    after: TransactionId | None


class LogIdentity(msgspec.Struct, frozen=True):
    """The identity of a decision log.

    Attributes:
        id: Generated when the log is created. A restore from a manifest generates another.
        created_ms: The initial horizon: the time of creation or of the last restore. The log has
            seen every decision since then.
    """

    id: LogId
    created_ms: int
    former_horizon_ms: int = 0
    """The horizon before it was last lowered, or 0; see `predates_lowering`."""


class CompletionRecord(msgspec.Struct, frozen=True):
    """A note that one branch of a committed transaction has completed."""

    transaction: TransactionId
    branch: BranchId


class Incident(msgspec.Struct, frozen=True):
    """A branch that needs an operator: it is quarantined, or its outcome contradicts the decision.

    Attributes:
        gid: The branch's xid as text.
        kind: None for a quarantined branch, which is prepared below the horizon without a record.
        noticed_ms: When it was first detected, by the clock of the detecting process.
    """

    gid: str
    participant: str
    kind: BranchOutcomeKind | None
    evidence: str
    noticed_ms: int


class OperatorDecision(msgspec.Struct, frozen=True):
    """An operator's write-once decision about a branch or a transaction.

    `subject` is a branch's gid or a transaction id. A `verdict` of None is only an acknowledgement.
    `by` names the operator, and `given_ms` is the time by the clock of the recording process.
    """

    subject: str
    verdict: Verdict | None
    reason: str
    by: str
    given_ms: int


class RegisteredResource(msgspec.Struct, frozen=True):
    """A participant that is registered in the log. The horizon waits for its sweeps.

    Attributes:
        clear: The low watermark. The latest completed scan found no older branch of this log,
            except branches of unfinished commits and quarantined ones.
        swept_ms: When that scan started.
    """

    name: str
    identity: str
    clear: TransactionId
    swept_ms: int


class DecisionLog(Protocol):
    """The log operations that transactions use. Every method can raise `LogUnavailable`."""

    async def open(self) -> LogIdentity:
        """Open or create the log. Raises `ConfigurationError` with the cause and the fix."""

    async def close(self) -> None:
        """Complete accepted requests, then release all resources. Idempotent.

        If it is cancelled, it releases them promptly. Pending writes may or may not be applied.
        """

    def propose(self, proposal: Proposal) -> Awaitable[ProposalResult]:
        """Record a decision unless the transaction has one. The result is durable.

        An implementation may return a future, which needs no task. Errors are raised when the
        result is awaited.

        An existing record is returned even if it is below the horizon or a claim is held. Otherwise
        the horizon, the claims, the saga ids and the locks are checked in that order.

        Raises:
            ProposalUnstorable: The proposal exceeds a limit of this log, or cannot be encoded.
        """

    def record_answer(
        self, transaction: TransactionId, answer: Verdict
    ) -> Awaitable[Verdict | None]:
        """Record the outcome of the last resource of a delegated decision. The first write wins.

        ABORT also releases the transaction's claims, atomically. Like `propose`, this may return a
        future.

        Returns:
            The stored outcome, or None if another process resolved the record and it was purged.

        Raises:
            ProtocolError: The decision is not delegated, or `answer` is neither COMMIT nor ABORT.
        """

    async def read(self, transaction: TransactionId) -> ReadResult:
        """Read a transaction's record. Above the horizon, no record means not decided yet."""

    async def read_key(self, claim: Claim) -> KeyState:
        """Return the holder of a claim, its result, and the most recent attempt."""

    async def name_attempt(
        self, claim: Claim, attempt: KeyAttempt, expected: TransactionId | None
    ) -> KeyState:
        """Atomically set the attempt of a key, if the key is not held and `expected` is current.

        Retrying after `LogUnavailable` is safe.

        Args:
            claim: The key.
            attempt: The new attempt.
            expected: The current attempt, or None if there must be none. It must be unable to
                commit: its abort is recorded, or it was rejected below the horizon. The log does
                not check this.

        Returns:
            The durable state after the call. The attempt may prepare only if it is the current one
            and there is no holder. Otherwise nothing was written; the expected attempt may also
            have been purged.
        """


class LogMaintenance(Protocol):
    """Log operations for completion records, retention and the horizon. None makes a decision.

    Each operation enforces the rules that make purging safe within one log transaction: the horizon
    only rises, a record is deleted only if it is finished and below the horizon, and claims have
    their own retention period. Concurrent purges may each count the same deletion.
    """

    async def scan(
        self, after: TransactionId | None, limit: int, *, unfinished_only: bool = True
    ) -> RecordPage:
        """Return up to `limit` records after an id, in id order."""

    async def finish(self, completions: Sequence[CompletionRecord]) -> None:
        """Mark branches as complete. Branches that the record does not list are ignored.

        These records may be written lazily: a lost one only causes a repeated commit.
        """

    async def raise_horizon(self, to: TransactionId) -> TransactionId:
        """Raise the horizon unless it is already higher, and return its durable value."""

    async def forget(self, limit: int) -> int:
        """Delete up to `limit` finished records below the horizon, and return how many.

        An undecodable record is never deleted.
        """

    async def forget_keys(self, limit: int, *, since_ms: int, before_ms: int) -> int:
        """Delete up to `limit` claims and `limit` attempts, and return the larger count.

        These are the oldest whose transactions started in the given range and are below the
        horizon. A claim and its attachment are kept as long as its holder's record, which may be
        unresolved. Permanent attempts are kept, and a saga step's claim is purged with its run.
        """

    async def register(self, name: str, identity: str, now_ms: int) -> RegisteredResource:
        """Register a resource so that the horizon waits for it. Existing state is kept.

        A new resource counts as swept at `now_ms` with its low watermark at the horizon, so the
        horizon waits as long for the first sweep as for a later one.

        Raises:
            ConfigurationError: The name has another identity and an unfinished branch of a commit.
                Without such a branch, the name is reassigned to the new identity.
        """

    async def swept(self, name: str, clear: TransactionId, swept_ms: int) -> None:
        """Store the low watermark found by a sweep whose scan started at `swept_ms`.

        The latest scan wins, even if its watermark is lower. Raises `ProtocolError` if the resource
        is not registered.
        """

    async def resources(self) -> Sequence[RegisteredResource]:
        """Return all registered resources."""

    async def set_metadata(self, name: str, value: str) -> None:
        """Store or replace a participant's metadata, such as its incarnation history."""

    async def read_metadata(self) -> Mapping[str, str]:
        """Return all participant metadata by name."""

    def exchange(self, name: str, value: str, expected: str | None) -> Awaitable[str]:
        """Atomically replace a participant's metadata if it equals `expected` (None: absent).

        Returns the durable value after the call. Retrying after `LogUnavailable` is safe, and may
        find that the earlier call was applied.
        """

    async def report(self, incident: Incident) -> None:
        """Store an incident. The first report for a gid wins."""

    async def attempts(self, space: str, after: str, limit: int) -> Mapping[str, KeyAttempt]:
        """Return up to `limit` attempts in a key space whose keys follow `after`, in key order.

        An empty `after` starts at the beginning. Only the last page is shorter than `limit`.
        """

    async def find_key(self, transaction: TransactionId) -> str:
        """Return the idempotency key whose current attempt is `transaction`, or an empty string."""

    async def incidents(self) -> Sequence[Incident]:
        """Return all unacknowledged incidents, oldest first."""

    async def acknowledge(self, gid: str) -> bool:
        """Delete an incident that an operator has handled, and mark its branch complete."""

    async def record_operator_decision(self, decision: OperatorDecision) -> OperatorDecision:
        """Durably record an operator decision unless one exists; return the stored one.

        Operator decisions are never purged: they are rare, and each explains the outcome of a
        branch. Recording one does not resolve a branch, delete an incident or record a completion.
        """

    async def operator_decisions(self) -> Sequence[OperatorDecision]:
        """Return all operator decisions, oldest first."""


class LogFreeze(Protocol):
    """A log while a reader holds back its writes. No method needs a connection that writers use.

    The freeze can end at any time, so nothing that was read counts until `validate` succeeds. Every
    method can raise `LogUnavailable`.
    """

    is_contended: bool
    """True if another reader had frozen the log, or was waiting to, when this one began."""

    @property
    def is_optimistic(self) -> bool:
        """True if writers continue, and `validate` detects only new records and a new horizon."""

    async def read(
        self, transactions: Collection[TransactionId]
    ) -> Mapping[TransactionId, ReadResult]:
        """Return what `DecisionLog.read` would for each transaction."""

    async def unfinished(self) -> Sequence[DecisionRecord]:
        """Return all unfinished records. Raises `RecordUnreadable` if one cannot be decoded."""

    async def resources(self) -> Sequence[RegisteredResource]:
        """Return all registered resources."""

    def validate(self) -> Awaitable[bool]:
        """Release the writers, and return True if the log stayed frozen. The last call."""


class FreezableLog(Protocol):
    """A log that supports consistent snapshots; see `coordinator.snapshot`."""

    def freeze(self) -> AbstractAsyncContextManager[LogFreeze]:
        """Hold back writes until `validate` or the end of the block, also if it is cancelled.

        A holder that dies or stalls delays writers by less than a second. Writers that waited for
        one freeze run before the next one, of any process. Entering raises `LogUnavailable` if the
        log cannot be frozen promptly.
        """


class Log(DecisionLog, LogMaintenance, FreezableLog, Journal, Protocol):
    """A complete decision log. `watch`, if set, measures the latency of each request."""

    watch: LatencyObserver | None

    @property
    def full(self) -> str:
        """The reason why the log is known to be full, or an empty string. Does no I/O."""

    @property
    def restart_reason(self) -> str:
        """Why this open log permanently rejects the process, or an empty string. Does no I/O.

        It stays empty while the process has yet to record a restore that it has noticed.
        """

    @property
    def location(self) -> object | None:
        """The parsed URL of the log's servers, or None for a log in a file or in memory."""

    @property
    def home(self) -> LogLocation | None:
        """The database of a `ColocatedLog`, once it is known. None for every other log."""


@runtime_checkable
class RangeScanLog(Protocol):
    """A log in which a scan without an upper bound may visit many deleted keys."""

    async def scan_before(
        self, before: TransactionId, after: TransactionId, limit: int
    ) -> RecordPage:
        """Return up to `limit` unfinished records between two ids, in id order."""


@runtime_checkable
class ColocatedLog(Protocol):
    """A log in a database, where a participant's own transaction can record the decision."""

    @property
    def home(self) -> LogLocation | None:
        """The location of the log, or None if it is not known yet."""

    def build_write(self, proposal: Proposal) -> DecisionWrite:
        """Return a write that records the proposal like `propose`, inside any transaction."""

    async def explain_rejection(self, proposal: Proposal) -> ProposalResult | None:
        """Return the reason why a proposal was not recorded, or None if nothing blocks it."""

    def note_colocated_commit(self, transaction: TransactionId) -> None:
        """Note that a participant's transaction has durably committed this decision."""

    async def _reject_copy(self) -> None:
        """Raise `ConfigurationError` if the log came with a database's backup, and has its id."""


async def scan_all_records(
    log: LogMaintenance, *, unfinished_only: bool = True
) -> AsyncIterator[DecisionRecord | UndecodableRecord]:
    """Yield the records in id order, reading one page at a time."""
    after: TransactionId | None = None
    while True:
        page = await log.scan(after, PAGE_SIZE, unfinished_only=unfinished_only)
        for record in page.records:
            yield record
        after = page.after
        if after is None:
            return


async def read_unfinished(
    scan: Callable[[TransactionId | None, int], Awaitable[RecordPage]],
) -> list[DecisionRecord]:
    """Implement `LogFreeze.unfinished` with a scan of the unfinished records."""
    records: list[DecisionRecord] = []
    after: TransactionId | None = None
    while True:
        page = await scan(after, PAGE_SIZE)
        for record in page.records:
            if isinstance(record, UndecodableRecord):
                raise RecordUnreadable(
                    f"the record of {record.transaction} cannot be read: {record.reason}"
                )
            records.append(record)
        if (after := page.after) is None:
            return records


class FrozenLog:
    """A `LogFreeze` that reads through a log whose reads do not wait for its writes."""

    is_optimistic = False
    is_contended = False

    def __init__(self, log: Log, validate: Callable[[], Awaitable[bool]]) -> None:
        self._log = log
        self.validate = validate
        self.resources = log.resources
        self.unfinished = partial(read_unfinished, log.scan)

    async def read(
        self, transactions: Collection[TransactionId]
    ) -> Mapping[TransactionId, ReadResult]:
        return {transaction: await self._log.read(transaction) for transaction in transactions}


# Rules for a log whose horizon was lowered after a wrong clock had raised it into the future.

METADATA_NAME = "\tformer horizon"
"""The log's metadata entry with the former horizon. No participant's name contains a tab."""
_TAG_DIGITS = 8


def tag_id(transaction: TransactionId, former_horizon_ms: int) -> TransactionId:
    """Return a new id with the tag, if it needs one. The tag replaces 32 of its random bits."""
    if not former_horizon_ms or id_time_ms(transaction) >= former_horizon_ms:
        return transaction
    return TransactionId(transaction[:-_TAG_DIGITS] + f"{former_horizon_ms:012x}"[-_TAG_DIGITS:])


def predates_lowering(transaction: TransactionId, former_horizon_ms: int) -> bool:
    """Return whether the log may have deleted this id's decision before the horizon was lowered.

    Decisions between the new horizon and the former one may have been deleted, and must not be made
    again. New transactions get ids in the same range, so their ids end in a tag derived from the
    former horizon. An id below the former horizon without the tag still counts as below the
    horizon.

    Lock tokens keep increasing.
    """
    if not former_horizon_ms or transaction == id_floor(id_time_ms(transaction)):
        return False  # A floor is not a transaction: it is read to learn the horizon.
    return tag_id(transaction, former_horizon_ms) != transaction


def result_from_reading(reading: ReadResult) -> ProposalResult:
    """Return the result of a proposal for an id that predates the lowering."""
    if reading.record is None:
        return BelowHorizon(reading.horizon)
    return Recorded(reading.record, created=False)


def adjust_reading(
    reading: ReadResult, transaction: TransactionId, former_horizon_ms: int
) -> ReadResult:
    """Return the reading with the horizon that applies to this id."""
    if not predates_lowering(transaction, former_horizon_ms):
        return reading
    return ReadResult(reading.record, max(reading.horizon, id_floor(former_horizon_ms)))
