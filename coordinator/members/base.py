"""The membership interface: which processes are alive, and which transactions they drive.

Membership avoids duplicate work and speeds up recovery, but never decides an outcome. A process
that acts on it proposes to the log and follows the recorded decision, so wrong membership
information only costs time.

The field names of the structs here are stored in heartbeats. To rename a field, pin its stored
name with `msgspec.field(name=...)`.

A drain order travels in its issuer's heartbeats until the drained member's heartbeat confirms it.
Orders are numbered consecutively, so no clock matters and one of two concurrent orders wins. A
drained member still begins nested transactions, saga steps and calls from other services.
"""

from __future__ import annotations

import re
from collections.abc import Mapping, Sequence
from operator import sub
from typing import Protocol

import msgspec

from ..errors import ProtocolError
from ..model import BranchSession, HeldLock, MemberId, TransactionId

MEMBER_ID_PATTERN = re.compile(r"[0-9a-f]{16}")
POLL_SECONDS = 0.25
"""How often a member of a local log looks for changes."""

LABEL_SEPARATOR = "\n"
"""Joins labels into one key. Labels are escaped, so none contains it."""


class SagaCounters(msgspec.Struct, omit_defaults=True):
    """Cumulative counters of sagas over all functions.

    `finished` is by ending and `failures` by operation. `durations` is a histogram with the buckets
    of `engine.statistics.stats`, and `seconds` its sum. `undeclared` counts the undeclared
    exceptions of each saga function, and `completed` its completed sagas. `undone` counts the sagas
    that a step's undeclared error made compensate, by the joined function, step and error class.
    `dropped_events` counts the committed events that their sagas could no longer take.
    """

    finished: dict[str, int] = {}
    failures: dict[str, int] = {}
    durations: list[int] = []
    seconds: float = 0.0
    undeclared: dict[str, int] = {}
    undone: dict[str, int] = {}
    completed: dict[str, int] = {}
    dropped_events: int = 0


class InFlightTransaction(msgspec.Struct, frozen=True):
    """A transaction that a member is still driving. It is published once it is a second old."""

    transaction: TransactionId
    seconds_left: float
    phase: str
    branches: tuple[str, ...] = ()
    locks: tuple[str, ...] = ()
    """The names of the locks under which it commits."""
    description: bytes = b""
    """Its names for operators; see `coordinator.description`."""
    sessions: tuple[BranchSession, ...] = ()
    """The server sessions of its open branches, as far as they are known."""
    activity: Sequence[tuple[str, str, bool]] | None = None
    """The participant, session and `is_call` of each `BranchActivity`, or None if unknown."""
    own_locks: tuple[HeldLock, ...] | None = None
    """Those of `locks` that its function has acquired with `lock=`. None in release 0.9.0."""
    called: tuple[str, ...] = ()
    """Those of `branches` that called services have prepared."""
    has_exited: bool = False
    """True in `Heartbeat.silent_work` if its process is known to have exited."""


class MemberCounters(msgspec.Struct, frozen=True):
    """A member's cumulative counters, which never decrease.

    `committed`, `aborted` and `unknown` count the transactions that the member started, by outcome.
    `durations` and `long_durations` are a histogram of their times until all branches completed;
    see `engine.statistics.stats.split_counts`. `recovered` counts the transactions that its sweep
    completed. `failed`, `deadlocks` and `rejected` are described in `CoordinatorStats`. `internal`
    is the share of Syncpoint's own transactions in these counters, if the member reports any.
    """

    committed: int = 0
    aborted: int = 0
    unknown: int = 0
    durations: tuple[int, ...] = msgspec.field(name="took", default=())
    recovered: int = 0
    sagas: SagaCounters | None = None
    long_durations: tuple[int, ...] = msgspec.field(name="took_long", default=())
    failed: int = 0
    deadlocks: int = 0
    internal: MemberCounters | msgspec.UnsetType = msgspec.UNSET
    rejected: int = 0

    def exclude_internal(self) -> MemberCounters:
        """Return the counters of the application's transactions."""
        internal = self.internal
        if internal is msgspec.UNSET:
            return self
        return msgspec.structs.replace(
            self,
            committed=self.committed - internal.committed,
            aborted=self.aborted - internal.aborted,
            unknown=self.unknown - internal.unknown,
            durations=tuple(map(sub, self.durations, internal.durations, strict=False)),
            long_durations=tuple(
                map(sub, self.long_durations, internal.long_durations, strict=False)
            ),
            failed=self.failed - internal.failed,
            deadlocks=self.deadlocks - internal.deadlocks,
            internal=msgspec.UNSET,
        )


class DrainOrder(msgspec.Struct, frozen=True):
    """An operator's order for a member to drain, or to accept transactions again.

    `number` is one more than that of the order in effect when this one was given, so no clock is
    involved. Of two concurrent orders one takes effect, and the sender of the other can see that.
    """

    number: int = 0
    drains: bool = False
    by: str = ""
    reason: str = ""
    given_ms: int = 0


class SagaWorker(msgspec.Struct, frozen=True):
    """The sagas that a member takes from the queue. Only monitoring and commands use this.

    Attributes:
        services: The current and former names of its service. Empty if that has no name.
        functions: The hashed names of its saga functions, or None if it does not list them.
        rejected: The hashed ids of the oldest runs that it cannot continue.
        missing_steps: The hashed names of the steps that it lacks and that a saga has needed.
        has_codec: True if it has a payload codec. None for releases up to 0.9.0.
    """

    services: tuple[str, ...] = ()
    functions: frozenset[int] | None = None
    rejected: frozenset[int] = frozenset()
    missing_steps: frozenset[int] = frozenset()
    has_codec: bool | None = None


class Heartbeat(msgspec.Struct, frozen=True):
    """The status that a member publishes periodically.

    Attributes:
        clock_ms: The member's wall clock.
        count: A sequence number that increases with each heartbeat.
        in_flight: The transactions that it is driving.
        sweeps: The participants whose in-doubt branches its recovery sweep resolves.
        counters: Its cumulative counters. `stalled` and `slot_wait` are gauges of
            `CoordinatorStats`.
        drain_order: The drain order in effect for it; see `DrainOrder`.
        orders: The drain orders that it sends to other members.
        transaction_count: The number of its unfinished transactions of any age. For display only,
            like `host`, `process` and `is_daemon`.
    """

    clock_ms: int
    count: int
    in_flight: Sequence[InFlightTransaction] = ()
    sweeps: Sequence[str] = ()
    counters: MemberCounters = msgspec.field(name="tally", default=MemberCounters())
    drain_order: DrainOrder = msgspec.field(name="obeys", default=DrainOrder())
    orders: Mapping[MemberId, DrainOrder] = msgspec.field(default_factory=dict)
    transaction_count: int = msgspec.field(name="working", default=0)
    host: str = ""
    process: int = 0
    is_daemon: bool = False
    reads_metadata: bool = msgspec.field(name="reads_notes", default=False)
    """Set for release 0.9.0, which otherwise stops using `SharedMetadata`."""
    awaited_locks: Mapping[str, float] = msgspec.field(name="awaits", default_factory=dict)
    """The locks that it is waiting for, with the seconds waited so far."""
    failure_detection_timeout: float = 1.0
    """The seconds of silence after which other members of a shared log may take over its work."""
    service: str = ""
    """The name of its service, for display."""
    stalled: int = 0
    slot_wait: float = 0.0
    reports_waits: bool = False
    """True if it publishes its lock waits for deadlock detection."""
    newest_id: TransactionId = TransactionId("")
    """The id of its latest transaction, up to which sweepers may raise the horizon."""
    keeps_due_times: bool = msgspec.field(name="keeps_marks", default=False)
    """Set for release 0.9.0, which otherwise keeps checking the due times of all sagas."""
    offers: tuple[str, ...] = ()
    """The duties for which it is a candidate; see `duties`."""
    origin: tuple[int, str] = (0, "")
    """Its `ProcessIdentity`, on a shared log."""
    connections: tuple[str, ...] = ()
    """Its connections to a shared log, if their closing is evidence of its death."""
    release: str = ""
    """Its `version.RELEASE`. See `releases.describe_release`."""
    write_interval: float = 0.0
    """The seconds within which it will write to a shared log again, or 0 if unknown."""
    seniority: int = 0
    """The revision at which it joined, if its key moves and so cannot tell."""
    is_disconnected: bool = False
    """Set by the reader if its `connections` have closed; see `drop_disconnected`."""
    counts_since_ms: int = 0
    """When its `counters` were zero. 0 if that is unknown."""
    saga_slots: int = 0
    """The sagas that it may run concurrently. For display only, like `saga_slots_used`."""
    saga_slots_used: int = 0
    saga_workers: tuple[SagaWorker, ...] | None = None
    """One entry for each of its running saga engines."""
    problems: tuple[str, ...] = ()
    """Why its background work or its writes keep failing. For display only."""
    unreachable: tuple[str, ...] | None = None
    """The participants that its saga workers cannot connect to."""
    takes_backup: bool = False
    """True if it asks the others to order their one-phase commits; see `backups`."""
    followed_backups: Mapping[MemberId, int] = msgspec.field(default_factory=dict)
    """Its `BackupBarrier.followed`."""
    calls: Sequence[InFlightTransaction] = []
    """The slow calls that it is serving, which have not voted."""
    silent_work: Mapping[MemberId, Sequence[InFlightTransaction]] = msgspec.field(
        default_factory=dict
    )
    """The last transactions and calls of members that it presumes dead; see `silent_work`."""


class Assignment(msgspec.Struct, frozen=True):
    """The result of the election for one member. By default it holds every duty that it offers.

    Attributes:
        ranks: Its position among the candidates for each duty that has been decided, from 0.
        is_watcher: True if it reads all members regularly.
        member_count: The number of live members, or 0 if only `alive` can tell.
    """

    ranks: Mapping[str, int] = {}
    is_watcher: bool = True
    member_count: int = 0
    calls: tuple[str, ...] | None = None
    """The `calls` of the roster, if there is one."""
    departures: int = 0
    """Increases when the roster tells a member that does not watch that another one has ended."""


class Membership(Protocol):
    """The membership service. Methods raise `LogUnavailable` if its store does not respond."""

    has_failure_timeout: bool
    """True if a member that sends no heartbeats is presumed dead."""

    async def join(self, member: MemberId, heartbeat: Heartbeat) -> None:
        """Become visible to the other members, until `leave` or the end of the process."""

    async def send_heartbeat(self, heartbeat: Heartbeat) -> None:
        """Publish a new heartbeat for this member."""

    async def alive(self, *, promptly: bool = False) -> Mapping[MemberId, Heartbeat]:
        """Return the last heartbeat of every live member, including this one.

        Args:
            promptly: Count a member that has been silent since this one joined as alive, instead of
                waiting for its whole `failure_detection_timeout`. For callers that poll.
        """

    async def peek(self) -> Mapping[MemberId, Heartbeat]:
        """Like `alive`, but without any wait: a member is alive unless it is known to be dead."""

    async def next_assignment(self) -> Assignment:
        """Wait until `has_changes` may have a new answer, and return this member's assignment."""

    async def register_holder(self, seconds: float) -> None:
        """Announce that this member may hold locks or sagas for `seconds`; see `find_holder`."""

    async def find_holder(self, member: MemberId) -> Heartbeat | None:
        """Return a heartbeat for a lock's holder, or None if the holder has certainly ended.

        Unlike `alive`, this includes a member that is only silent. `clock_ms` is an estimate of the
        holder's clock at present. `count` is 0 if no heartbeat of the holder was seen.
        """

    async def publish_waits(self, data: bytes) -> None:
        """Replace this member's report of its lock waits. Empty `data` withdraws it.

        Reports are stored apart from heartbeats, so that members without waiters never read them.
        """

    async def read_waits(self) -> Mapping[MemberId, bytes]:
        """Return the reports of the other live members, and delete those of dead ones."""

    def has_changes(self) -> bool:
        """Return whether a member may have joined, died or sent an order since the last `alive`.

        This is called four times a second, and must be cheap for any number of members.
        """

    async def leave(self) -> None:
        """Leave the membership. Does nothing if this process has not joined."""


def drop_disconnected(alive: Mapping[MemberId, Heartbeat]) -> Mapping[MemberId, Heartbeat]:
    """Return the members whose prepared transactions recovery must leave to them.

    A closed connection means a crash or a restarting proxy. That is reason enough to abort a
    transaction that holds locks, but not to repeat work that may still be running.
    """
    return {member: beat for member, beat in alive.items() if not beat.is_disconnected}


def advance_clock(heartbeat: Heartbeat, seconds: float) -> Heartbeat:
    """Return a heartbeat whose clock is `seconds` later."""
    return msgspec.structs.replace(
        heartbeat, clock_ms=heartbeat.clock_ms + int(max(seconds, 0) * 1000)
    )


def check_can_join(member: MemberId, joined: MemberId | None) -> None:
    """Raise `ProtocolError` if a member has `joined` already, or `member` is not a valid id."""
    if joined is not None:
        raise ProtocolError(f"member {joined} has joined already")
    if not MEMBER_ID_PATTERN.fullmatch(member):
        raise ProtocolError(f"{member!r} is not a member's id: sixteen hexadecimal digits")
