"""The values of the torture: its options, the lines of a history, and the final state.

All are immutable and serializable, so that a run can be checked again after its servers are gone.
"""

from __future__ import annotations

from typing import Literal

import msgspec

from syncpoint import Settings
from tests.support.servers.clusters import POSTGRESQL_STORE

DATABASES = ("accounts", "ledger")
EVENTS = "events"
"""The name of the Kafka participant, if there is one."""
TOPIC = "torture"
GROUP = "torture"
BALANCE = 10_000
CLUSTER = "torture"
AIMED_ABORT = "aimed abort"
"""The `verb` of an `abort` call that was timed to coincide with the transaction's commit."""
FAULTS_ENDED_FILE = "faults-ended"
"""Created in the run's directory, to end the rebalances and aborts that the consumers inject."""

SETTINGS = Settings(
    timeout=3,
    max_timeout=6,
    retention=40,
    sweep_interval=0.5,
    heartbeat_interval=0.25,
    failure_detection_timeout=1,
    scan_timeout=2,
    drain_timeout=5,
)
"""Short timeouts and retention, so that a run of minutes exercises both thousands of times."""

MAX_CYCLE_SECONDS = 2.0
"""The time that deadlock detection gets to break a cycle: twice its target across processes."""

MIN_DIRECT_SHARE = 0.1
"""Of the records of a run with direct rounds. Ordinary rounds publish each fault's backlog."""
MARKER_LOST = "a marker was lost"
"""Begins the `detail` of a fault in which Kafka has lost the marker of a direct round."""

ReaderKind = Literal["", "snapshot", "plain"]


class Options(msgspec.Struct, frozen=True, kw_only=True):
    """The parameters of a run.

    `interval` is the minimum and maximum delay between two faults, in seconds. `longest` is the
    maximum duration of a fault; each actual duration is a random fraction of it.
    """

    seed: int
    seconds: float = 60.0
    clients: int = 32
    clients_each: int = 4
    interval: tuple[float, float] = (2.0, 5.0)
    longest: float = 15.0
    accounts: int = 200
    kafka: bool = False
    """Whether transactions also send to a topic."""
    outbox: bool = False
    """Whether they send through an outbox in the first database, instead of in mode `prepared`."""
    direct: bool = False
    """Whether the outbox's relays have `direct_rounds`."""
    direct_bug: str = ""
    """One of `DIRECT_BUGS`, to plant in those relays."""
    leaderless: bool = False
    """Whether direct rounds also time out while their partitions have no leader."""
    store: str = ""
    """The log's store: three servers with three recovering daemons, or for "postgresql" the first
    database's server. If empty, the log is a SQLite file.
    """
    mysql: str = ""
    """The second database's server, "mysql" or "mariadb". If empty, it is PostgreSQL."""
    planted_bug: bool = False
    """Whether the clients use the faulty MySQL adapter or the faulty outbox of `planted`."""
    two_way: float = 0.0
    """The share of operations that are transfers in both directions between a few accounts."""
    detects_deadlocks: bool = True
    """False is a planted bug: only timeouts end the cycles."""
    reader: ReaderKind = ""
    """How each process reads the total of both databases, if at all. "plain" is a planted bug."""
    aimed_aborts: float = 0.0
    """The share of operations that are keyed calls, with an `abort()` aimed at their commit."""
    release: str = ""
    """The recorded release on which the clients run. If empty, they run on the source."""

    @property
    def is_replicated(self) -> bool:
        return self.store not in ("", POSTGRESQL_STORE)

    @property
    def is_stock(self) -> bool:
        """Whether the first database cannot prepare and holds the log, as in the starter guide."""
        return self.outbox and self.store == POSTGRESQL_STORE

    @property
    def consumes(self) -> bool:
        """Whether the clients also consume the topic, in batches."""
        return self.kafka and not self.outbox

    @property
    def passes_connections(self) -> bool:
        """Whether some operations use `send(connection=...)`."""
        return self.outbox

    @property
    def processes(self) -> int:
        return max(1, round(self.clients / self.clients_each))


class Plan(msgspec.Struct, frozen=True, kw_only=True):
    """The configuration of a client process. `epoch` is the run's start on the monotonic clock."""

    name: str
    seed: str
    log: str
    urls: tuple[str, str]
    history: str
    epoch: float
    clients: int
    accounts: int
    is_blocking: bool
    brokers: str = ""
    topic: str = ""
    outbox: bool = False
    direct: bool = False
    passes_connections: bool = False
    consumes: bool = False
    faults_ended_file: str = ""
    planted_bug: bool = False
    two_way: float = 0.0
    detects_deadlocks: bool = True
    reader: ReaderKind = ""
    aimed_aborts: float = 0.0
    has_lulls: bool = False
    """Whether the clients rest regularly, so that an optimistic snapshot can succeed."""


class Change(msgspec.Struct, frozen=True, array_like=True):
    """A credit of `amount` to one account, recorded by a marker row in the same branch."""

    database: str
    account: int
    amount: int


# The lines of a history. `n` counts the lines of a file, so that a missing one is noticed; `at` is
# the wall clock and `mono` the monotonic one, which all processes of the machine share.


class Invoked(msgspec.Struct, frozen=True, tag="invoke", kw_only=True):
    """Written and fsynced before the operation began."""

    n: int
    at: float
    mono: float
    op: str
    how: str
    changes: tuple[Change, ...]
    key: str | None = None
    seconds: float = 0.0
    publishes: bool = False
    """Its body reads `txn.id`, and the marker rows hold it."""
    sends: bool = False
    """It sends a record, keyed by the account of its first change."""
    passes_connection: bool = False
    """It sends that record with `connection=`."""
    must_abort: bool = False
    """Its body raises, dooms the transaction or violates a constraint."""


Outcome = Literal["committed", "aborted", "unknown", "repeat", "surprise"]


class OutcomeLine(msgspec.Struct, frozen=True, tag="told", kw_only=True):
    """The outcome that the caller saw, written before it does anything else.

    A `repeat` learned that `transaction` had used its key, or received the recorded result `first`.
    A `surprise` is an exception that no caller should ever see.
    """

    n: int
    at: float
    mono: float
    op: str
    outcome: Outcome
    transaction: str | None = None
    first: str | None = None
    error: str = ""
    victims: int = 0
    """The deadlock victims of the process so far, including attempts that were retried."""
    is_plain: bool = False

    @property
    def label(self) -> str:
        """The name under which it is counted. A plain commit shows no progress of a coordinator."""
        return f"plain_{self.outcome}" if self.is_plain else self.outcome


class WaitLine(msgspec.Struct, frozen=True, tag="waited", kw_only=True):
    """A two-way transfer's long wait for its second row, from `since` to `mono`.

    It had locked the row of `holds` at `held_since`. `deadline` is that of its transaction.
    """

    n: int
    at: float
    mono: float
    op: str
    holds: Change
    wants: Change
    held_since: float
    since: float
    deadline: float


class StatusLine(msgspec.Struct, frozen=True, tag="asked", kw_only=True):
    """The status returned by a `status` or `abort` call that ran from `since` to `mono`."""

    n: int
    at: float
    mono: float
    since: float
    transaction: str
    verb: str
    status: str


class SnapshotLine(msgspec.Struct, frozen=True, tag="snapshot", kw_only=True):
    """The sum of all balances, read from `since` to `mono`, or the error that prevented it."""

    n: int
    at: float
    mono: float
    since: float
    total: int | None = None
    error: str = ""
    is_surprise: bool = False


class ReadLine(msgspec.Struct, frozen=True, tag="read", kw_only=True):
    """The rows that a consumer saw when it received the record of `op`, even if it then aborted."""

    n: int
    at: float
    mono: float
    op: str
    rows: tuple[int, ...]
    """The number of the operation's marker rows in each of `DATABASES`."""
    last_consumed: int | None = None
    """The partition's highest offset with a row, or -1. None if the consumer inserts no rows."""


class Ended(msgspec.Struct, frozen=True, tag="end", kw_only=True):
    """The process closed its coordinator and wrote this as the last line."""

    n: int
    at: float
    mono: float


Line = Invoked | OutcomeLine | WaitLine | StatusLine | SnapshotLine | ReadLine | Ended


class History(msgspec.Struct, frozen=True):
    """The readable lines of one file, and any damage that a crash cannot explain."""

    name: str
    lines: tuple[Line, ...]
    damage: tuple[str, ...] = ()


class Exit(msgspec.Struct, frozen=True):
    """How a process exited.

    `how` is `killed` by the test, `ended` on request, `stopped` before it began any work, or an
    unexpected exit. A daemon has no history.
    """

    name: str
    how: str
    has_history: bool = True


class Fault(msgspec.Struct, frozen=True):
    """One fault as it was done: `kind`, on what, and from when to when."""

    kind: str
    detail: str
    at: float
    mono: float
    seconds: float
    error: str = ""


class Marker(msgspec.Struct, frozen=True):
    """A committed marker row. `writer` is PostgreSQL's transaction id; MySQL shows none."""

    database: str
    op: str
    change: int
    account: int
    amount: int
    writer: int | None
    transaction: str | None = None
    key: str | None = None


class Sent(msgspec.Struct, frozen=True):
    """A committed record in the topic."""

    op: str
    key: str
    partition: int
    offset: int
    transaction: str | None = None


class Consumed(msgspec.Struct, frozen=True):
    """The committed row of a consumed record. The rows of a batch have the same `writer`."""

    partition: int
    offset: int
    writer: int


class RecordedBranch(msgspec.Struct, frozen=True, array_like=True):
    """A PostgreSQL branch in a commit record: its database and the server's transaction id."""

    database: str
    writer: int


class Recorded(msgspec.Struct, frozen=True):
    """A log record, seen in the scans from `first` to `last`.

    Each scan is a pair of start and end times on the monotonic clock.
    """

    transaction: str
    verdict: str
    branches: tuple[RecordedBranch, ...]
    first: tuple[float, float]
    last: tuple[float, float]


class FinalState(msgspec.Struct, frozen=True, kw_only=True):
    """The state after the faults have ended and recovery has run."""

    log: str
    planted: tuple[str, ...]
    balances: dict[str, dict[int, int]]
    markers: tuple[Marker, ...]
    prepared: tuple[str, ...]
    records: tuple[Recorded, ...]
    last_scan: float
    """When the last scan of the log began: a record that it did not see was deleted."""
    horizon: str
    longest_gap: float
    """The longest time between two scans. If it is short enough, no record was missed."""
    incidents: tuple[str, ...] = ()
    recover_exit: int = 0
    recovered_by_sweeps: int = 0
    recovered_by_command: int = 0
    """Transactions recovered for other processes: by sweeps, and by the final command."""
    calm_commits: int = 1
    """Commits after the faults ended and before the clients were stopped."""
    calm_until: float | None = None
    """When the final faults began: failed second phases with Kafka, and then a blocked log."""
    close_seconds: float = 0.0
    sent: tuple[Sent, ...] = ()
    consumed: tuple[Consumed, ...] = ()
    """In the order of insertion."""
    group_offsets: dict[int, int] = {}
    """The consumers' committed offset in each partition."""
    is_group_stalled: bool = False
    """Whether the consumers failed to handle the backlog after the faults."""
    is_group_starved: bool = False
    """Whether the consumers committed no batch during faults that lasted long enough for one."""
    waiting: str = ""
    """The run's open Kafka transactions, and anything else that blocks readers."""
    other_writers: tuple[int, ...] = ()
    """The first database's committed xids of relays, and of writers of its outbox or its log."""
    is_outbox_stalled: bool = False
    """Whether the clients' relays failed to publish the backlog after the faults."""
    relay_exit: int = 0
    direct_rows: int = 0
    """The outbox rows that direct rounds have published."""
    locked: tuple[str, ...] = ()
    """The accounts that are still locked."""
    hidden_branches: int = 0
    """Branches that MariaDB listed again only after a restart at the end of the run."""
    markers_at_end: int = 0
    markers_unpurged: int = 0
    """The rows of `syncpoint_marker` in MySQL: after recovery, and after their retention."""


class Evidence(msgspec.Struct, frozen=True, kw_only=True):
    """Everything that the checker looks at."""

    options: Options
    histories: tuple[History, ...]
    exits: tuple[Exit, ...]
    faults: tuple[Fault, ...]
    found: FinalState
