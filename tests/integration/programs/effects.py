"""The model's records of a run, and their comparison with the stored data."""

from __future__ import annotations

from collections import Counter
from dataclasses import dataclass, field
from enum import Enum, StrEnum

from .syntax import CONNECTION, ORM, PROVIDED


class State(Enum):
    PENDING = "not yet flushed"
    SENT = "sent, but its session has not committed it"
    KEPT = "stored if its transaction commits"
    DROPPED = "not stored"


class Undecided(StrEnum):
    """The only reasons for which the model accepts work whether or not it is stored."""

    CANCELLED = "a task was cancelled during the statement or the commit"
    OUTLIVED = "a task outlived the transactional function"
    FAILED_SESSION = "an error interrupted a session with changes from outside the function"
    UNCOMMITTED_LISTENER = "a session with an after_commit listener never called commit()"


class Circumstance(StrEnum):
    """A fact about an effect or its session. It helps to tell faults apart."""

    IN_CALLBACK = "in a before_commit callback"
    IN_AFTER_COMMIT = "in an after_commit callback"
    IN_SERVICE = "in a called service"
    IN_TASK = "in a task"
    IN_REQUIRES_NEW = "in requires_new"
    IN_RETRY = "in a retry"
    IN_OWN_RETRY = "in an own retry"
    LATE = "after the function's end"
    EARLY = "before the call"
    UNFLUSHED = "unflushed"
    ENLISTED = "enlisted"
    AFTER_CALL_IN_BLOCK = "after a call in begin()"
    IN_SAVEPOINT = "in a rolled-back savepoint"
    ELSEWHERE = "not on that savepoint's connection"
    DURING_OTHER_SAVEPOINT = "during a savepoint that it is not in"
    AFTER_SAVEPOINT = "after a savepoint's rollback"
    AFTER_OTHER_SAVEPOINT = "after another session's savepoint"
    AFTER_EMPTY_COMMIT = "after an empty commit"
    AFTER_EARLY_ABORT = "after an abort before its first statement"
    AFTER_REQUIRES_NEW = "after requires_new"
    TWO_DATABASES = "on two databases"


@dataclass(frozen=True)
class Disagreement:
    """A result that the manual does not allow."""

    kind: str
    circumstances: frozenset = frozenset()
    detail: str = field(default="", compare=False)

    def __str__(self):
        circumstances = ", ".join(sorted(self.circumstances))
        return f"{self.kind} ({circumstances})" if circumstances else self.kind

    def covers(self, other):
        """Return True if this may be the other one without its irrelevant circumstances."""
        return self.kind == other.kind and self.circumstances <= other.circumstances


@dataclass(eq=False)
class Transaction:
    """One attempt of a global transaction, one call to a service, or the work outside of any.

    Attributes:
        real: The transaction that `current()` returned.
        opener: The frame that called its function.
        caller: For a call to a service, the caller's transaction.
        must_abort: The reason why it may not commit, if there is one.
        exit: `returned` or `raised`, once its function has ended.
        runs: The number of times that its function ran, which is once for each record of a batch.
        handles: The sessions and connections that have joined it.
        senders: Those that have run a statement in it.
        unenlisted: Those that it has used without `enlist()`.
        writers: The tasks that have written in it.
        busy_tasks: Those that have begun a statement which Syncpoint may count as a write.
        driver_errors: The disagreements that a cancelled statement would explain.
    """

    real: object = None
    opener: object = None
    caller: Transaction | None = None
    committed: bool = False
    has_ended: bool = False
    must_abort: str = ""
    exit: str = ""
    runs: int = 0
    joined_functions: int = 0
    open_savepoints: int = 0
    handles: set = field(default_factory=set)
    senders: set = field(default_factory=set)
    unenlisted: set = field(default_factory=set)
    finished_tasks: set = field(default_factory=set)
    writers: set = field(default_factory=set)
    busy_tasks: set = field(default_factory=set)
    has_read: bool = False
    has_cancelled_statement: bool = False
    driver_errors: list = field(default_factory=list)

    @property
    def is_stored(self):
        return self.committed and (self.caller is None or self.caller.is_stored)

    @property
    def with_callers(self):
        return (self, *self.caller.with_callers) if self.caller else (self,)


@dataclass(eq=False)
class Handle:
    """A session, a connection, or Django's ORM.

    Attributes:
        owner: For the connection to which a session is bound, that session.
        in_block: True while its `begin()` block is open.
        has_savepoint: True for `join_transaction_mode="create_savepoint"`.
        is_broken: True after a failed flush, so that SQLAlchemy may reject its further use.
        was_refused: True once Syncpoint has rejected its use, so that it may not have joined.
        has_left_transaction: True once a global transaction that it had joined has ended.
        history: Circumstances that may have affected its tenant.
    """

    via: str
    dbs: str
    owner: Handle | None = None
    in_block: bool = False
    has_savepoint: bool = False
    is_broken: bool = False
    was_refused: bool = False
    has_left_transaction: bool = False
    enlisted_in: Transaction | None = None
    effects: list = field(default_factory=list)
    history: set = field(default_factory=set)

    @property
    def is_own(self):
        return self.via not in PROVIDED

    @property
    def is_session(self):
        return self.via.startswith("s")

    @property
    def is_sqlalchemy(self):
        return self.via not in (CONNECTION, ORM)

    def list_effects(self, *states):
        return [effect for effect in self.effects if effect.state in states]


@dataclass(eq=False)
class Effect:
    """One execution of a statement that stores a row, a record, a saga or an event, or calls back.

    Attributes:
        origin: The place that created it.
        frame: The place that sent it, or its origin if it is still pending.
        details: The allowed tenants of a row, or the header of a record. None allows any.
        earlier_tenants: Those of a row whose flush may have preceded a `before_commit` callback.
        is_finished: True once its statement has returned or raised.
        is_revoked: True once a savepoint's block that has created it was rolled back.
        is_undone: True if such a rollback has removed it, so that the transaction need not abort.
        may_commit_alone: True if it may be stored although its transaction has aborted.
        is_owed: True if it preceded the call and an abort has discarded it. No retry may commit.
        is_forfeited: True if that abort was not retryable, so that later calls may commit.
    """

    kind: str
    tag: str
    origin: object
    frame: object
    state: State
    handle: Handle | None = None
    db: str = ""
    details: set | None = None
    earlier_tenants: set = field(default_factory=set)
    undecided: Undecided | None = None
    is_finished: bool = False
    is_revoked: bool = False
    is_undone: bool = False
    may_commit_alone: bool = False
    is_owed: bool = False
    is_forfeited: bool = False
    circumstances: set = field(default_factory=set)
    tenant_circumstances: set = field(default_factory=set)

    @property
    def subject(self):
        """The kind without the way by which it was sent, such as `saga` for a `plain saga`."""
        return self.kind.split()[-1]

    @property
    def is_plain_send(self):
        """True for a record, saga or event on a connection outside global transactions."""
        return self.kind.startswith("plain ")

    def leave_undecided(self, reason):
        if self.undecided in (None, Undecided.OUTLIVED):
            self.undecided = reason

    def drop(self):
        self.state = State.DROPPED

    def expect(self):
        """Return whether it must be stored, or the reason why that is undecided."""
        if self.is_revoked and self.frame.is_active:
            return False
        if self.frame.transaction.is_stored:
            if self.undecided is Undecided.OUTLIVED and self.state is State.KEPT:
                return True  # either with the transaction or on its own
            return self.undecided or self.state is State.KEPT
        return self.undecided if self.may_commit_alone else False


def compare(effects, stored):
    """Return the disagreements with `stored`, a list of each item's tag, database and detail."""
    counts = Counter(tag for tag, _, _ in stored)
    found = {tag: (db, detail) for tag, db, detail in stored}
    disagreements = []

    def report(kind, circumstances, detail):
        disagreements.append(Disagreement(kind, frozenset(circumstances), detail))

    for effect in effects:
        tag, kind, expected = effect.tag, effect.kind, effect.expect()
        count = counts.pop(tag, 0)
        if count == 0:
            if expected is True:
                report(f"missing {kind}", effect.circumstances, f"{tag} must be stored")
            continue
        db, detail = found[tag]
        if expected is False:
            report(f"extra {kind}", effect.circumstances, f"{tag} must not be stored")
        elif count > 1:
            report(f"repeated {kind}", effect.circumstances, f"{tag} is stored {count} times")
        elif kind == "row" and db != effect.db:
            report("wrong database", effect.circumstances, f"{tag} is stored in {db}")
        elif effect.details is not None and detail not in effect.details:
            text = f"{tag} has {detail!r}, but must have one of {sorted(effect.details)}"
            report(
                "wrong tenant" if kind == "row" else "wrong header",
                effect.tenant_circumstances,
                text,
            )
    for tag in counts:
        report("unknown item", (), f"{tag} is stored, but no statement of this run wrote it")
    return disagreements
