"""Faults of recorded releases that the generator must find, and bugs that are planted for it."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from dataclasses import dataclass

from syncpoint.coordinator.transaction.context import current
from syncpoint.coordinator.transaction.transaction import GlobalTransaction

from . import syntax
from .effects import Circumstance, Disagreement

MAX_PROGRAMS = 5000

_CAUSES = {
    Circumstance.IN_SERVICE,
    Circumstance.AFTER_EMPTY_COMMIT,
    Circumstance.AFTER_EARLY_ABORT,
    Circumstance.AFTER_OTHER_SAVEPOINT,
    Circumstance.AFTER_SAVEPOINT,
    Circumstance.AFTER_REQUIRES_NEW,
    Circumstance.TWO_DATABASES,
}


@dataclass(frozen=True)
class KnownFault:
    """The disagreement by which a fault shows.

    Attributes:
        may_show_in: Returns False for a program that lacks the features, and so need not run.
    """

    release: str
    kind: str
    circumstances: tuple
    may_show_in: Callable

    def may_explain(self, disagreement):
        return Disagreement(self.kind, frozenset(self.circumstances)).covers(disagreement)

    def explains(self, disagreement):
        """Return True if a shrunk disagreement has the circumstances of no other fault."""
        other_causes = _CAUSES.difference(self.circumstances)
        return self.may_explain(disagreement) and not disagreement.circumstances & other_causes


def has(program, *kinds):
    """Return True for a program on an engine that has each kind of statement."""
    present = {type(node) for node in syntax.walk(program)}
    return program.configuration.has_engine and present.issuperset(kinds)


def has_retry(program):
    return has(program) and any(getattr(node, "retry", "") for node in syntax.walk(program))


def has_savepoint_and_tasks(program):
    return has(program, syntax.Savepoint, syntax.Task) and program.configuration.auto_enlist


def has_callback(program):
    return has(program, syntax.BeforeCommit) or has(program, syntax.Listener)


def has_tenant_and_retry(program):
    return has(program, syntax.SetTenant) and has_retry(program)


def has_tenant_and_savepoint(program):
    return has(program, syntax.SetTenant, syntax.Savepoint) and program.configuration.auto_enlist


def has_enlist_and_tasks(program):
    return has(program, syntax.Enlist, syntax.Task)


def has_savepoint_around(program, kind):
    savepoints = (each for each in syntax.walk(program) if isinstance(each, syntax.Savepoint))
    return any(isinstance(node, kind) for each in savepoints for node in syntax.walk(each))


def has_savepoint_and_two_databases(program):
    used = {node.db for node in syntax.walk(program) if isinstance(node, syntax.Access)}
    return used >= {"a", "b"} and has_savepoint_around(program, syntax.Write)


def has_tasks(program):
    return any(isinstance(node, syntax.Task) for node in syntax.walk(program))


def has_own_session(program):
    return has(program, syntax.Open) and not program.configuration.auto_enlist


def has_strict_session(program):
    return has(program, syntax.Open) and program.configuration.auto_enlist


def has_tenant(program):
    return has(program, syntax.SetTenant) and program.configuration.auto_enlist


def has_two_service_calls(program):
    return sum(isinstance(node, syntax.CallService) for node in syntax.walk(program)) > 1


def has_lock(program):
    nodes = syntax.walk(program)
    return any(isinstance(node, syntax.Lock) or getattr(node, "has_lock", False) for node in nodes)


def has_savepoint_around_service(program):
    return has_savepoint_around(program, syntax.CallService)


def has_savepoint_around_saga(program):
    return has_savepoint_around(program, syntax.Enqueue)


def has_savepoint_around_event(program):
    return has_savepoint_around(program, syntax.Notify)


def has_connection_send(program):
    return has(program, syntax.SendThrough)


FAULTS = {
    "write of a session that was not enlisted": KnownFault(
        "0.9.0", "a session that was not enlisted wrote", (), has_own_session
    ),
    "write of a task after the abort": KnownFault(
        "0.9.0", "extra row", (Circumstance.IN_TASK, Circumstance.LATE), has_tasks
    ),
    "return while a task that has written runs": KnownFault(
        "0.9.0", "committed although a task that had written was still running", (), has_tasks
    ),
    "return with unflushed changes": KnownFault(
        "0.9.0", "committed although a session had unflushed changes", (), has_strict_session
    ),
    "tenant of another session": KnownFault("0.9.0", "wrong tenant", (), has_tenant),
    "savepoint beside another task": KnownFault(
        "0.9.0", "missing row", (Circumstance.DURING_OTHER_SAVEPOINT,), has_tasks
    ),
    "savepoint around another database": KnownFault(
        "0.9.0", "extra row", (Circumstance.ELSEWHERE,), has_savepoint_and_two_databases
    ),
    "savepoint around a called service": KnownFault(
        "0.9.0",
        "extra row",
        (Circumstance.ELSEWHERE, Circumstance.IN_SERVICE),
        has_savepoint_around_service,
    ),
    "savepoint around a saga": KnownFault(
        "0.9.0", "extra saga", (Circumstance.ELSEWHERE,), has_savepoint_around_saga
    ),
    "savepoint around an event": KnownFault(
        "0.9.0", "extra event", (Circumstance.ELSEWHERE,), has_savepoint_around_event
    ),
    "call that misses the rows of an earlier call": KnownFault(
        "0.9.0",
        "committed although a call read a table that an earlier call had written",
        (),
        has_two_service_calls,
    ),
    "write that waits behind a savepoint": KnownFault(
        "0.8.0",
        "missing row",
        (Circumstance.DURING_OTHER_SAVEPOINT, Circumstance.IN_TASK),
        has_savepoint_and_tasks,
    ),
    "change from before a retried call": KnownFault(
        "0.8.0", "missing row", (Circumstance.EARLY, Circumstance.IN_RETRY), has_retry
    ),
    "object added by a before_commit callback": KnownFault(
        "0.8.0", "missing row", (Circumstance.IN_CALLBACK, Circumstance.UNFLUSHED), has_callback
    ),
    "tenant in a retry after an empty commit": KnownFault(
        "0.8.0",
        "wrong tenant",
        (Circumstance.AFTER_EMPTY_COMMIT, Circumstance.IN_RETRY),
        has_tenant_and_retry,
    ),
    "tenant after an abort before the first statement": KnownFault(
        "0.7.0",
        "wrong tenant",
        (Circumstance.AFTER_EARLY_ABORT, Circumstance.IN_RETRY),
        has_tenant_and_retry,
    ),
    "tenant after another session's savepoint": KnownFault(
        "0.7.0", "wrong tenant", (Circumstance.AFTER_OTHER_SAVEPOINT,), has_tenant_and_savepoint
    ),
    "tenants of two databases in a retry": KnownFault(
        "0.7.0",
        "wrong tenant",
        (Circumstance.TWO_DATABASES, Circumstance.IN_RETRY),
        has_tenant_and_retry,
    ),
    "commit through an enlisted session after an abort": KnownFault(
        "0.7.0", "extra row", (Circumstance.ENLISTED, Circumstance.LATE), has_enlist_and_tasks
    ),
}

REPAIRED_IN = {"0.7.0": "0.8.0", "0.8.0": "0.9.0", "0.9.0": None}
"""The release that follows each of those, or None for the current source."""


def skip_before_commit_callbacks():
    """Plant a bug by which sessions are not flushed before the commit."""
    GlobalTransaction.before_commit = lambda *_: None


def reuse_session_connection():
    """Plant a bug by which a session's later record precedes a SAVEPOINT that it has deferred."""
    # Workers of recorded releases import this module too.
    from syncpoint.participants.postgres.sending.sessions import SQLAlchemyCaller

    connect = SQLAlchemyCaller._connect

    def connect_once(caller):
        info = caller._target.info
        if "connection" not in info or info["connection"].closed:
            info["connection"] = connect(caller)
        caller._connection = info["connection"]
        return caller._connection

    SQLAlchemyCaller._connect = connect_once


def skip_joined_sends():
    """Plant a bug by which `send(connection=...)` stores nothing in a global transaction."""
    from syncpoint.participants.kafka.outbox.sender import ConnectionSender

    send = ConnectionSender.send_blocking
    ConnectionSender.send_blocking = lambda *arguments: current() or send(*arguments)


def skip_joined_saga_rows():
    """Plant a bug by which a saga or an event on a connection is lost in a global transaction."""
    from syncpoint.participants.postgres.sending.sagas import PostgresSagaSender

    store = PostgresSagaSender.store

    async def store_if_plain(*arguments):
        if current() is None:
            await store(*arguments)

    PostgresSagaSender.store = store_if_plain


def forget_sent_records():
    """Plant a bug by which a session closes or commits without regard to its record."""
    from syncpoint.participants.postgres.sending import sessions

    sessions.track_record = lambda *_: None


def send_through_reader():
    """Plant a bug by which a routing session is asked for the bind of a read."""
    from syncpoint.participants.postgres.sending import sessions

    forget_sent_records()  # or the commit would be refused
    sessions.get_write_bind = lambda session, _: session.get_bind()


def accept_any_outbox():
    """Plant a bug by which a record goes to whichever outbox its connection finds."""
    from syncpoint.participants.postgres.sending.location import OutboxLocation

    OutboxLocation.insert = lambda _, target, insert: target.execute(insert)


def ignore_alias_of_signal():
    """Plant a bug by which a receiver may send on another alias than that of its row."""
    from syncpoint.participants.postgres.sending.connections import DjangoCaller

    DjangoCaller._require_alias_of_signal = lambda _: None


def release_locks_early():
    """Plant a bug by which a lock is free again before its block begins."""
    from syncpoint.coordinator.locks.lock import Lock

    acquire = Lock._acquire

    async def acquire_and_release(lock):
        await acquire(lock)
        await lock._release()

    Lock._acquire = acquire_and_release
    Lock._enter = lambda _: None


def keep_locks():
    """Plant a bug by which a lock stays held until it expires."""
    from syncpoint.coordinator.locks.lock import Lock

    Lock._release = lambda _: asyncio.sleep(0)


def abort_after_any_savepoint():
    """Plant a bug by which even a block that only read elsewhere aborts its transaction."""
    from syncpoint.coordinator.transaction.savepoints import SavepointLedger

    problem = "a savepoint on a was rolled back"
    SavepointLedger.find_problem = lambda ledger: problem if ledger.is_used else None
