"""Faults of recorded releases that the generator must find, and bugs that are planted for it."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass

from syncpoint.coordinator.transaction.transaction import GlobalTransaction

from . import syntax
from .effects import Disagreement
from .model import IN_CALLBACK

MAX_PROGRAMS = 5000

_EMPTY_COMMIT = "after an empty commit"
_EARLY_ABORT = "after an abort before its first statement"
_OTHER_SAVEPOINT = "after another session's savepoint"
_RETRY = "in a retry"
_TENANT_CAUSES = {
    _EMPTY_COMMIT,
    _EARLY_ABORT,
    _OTHER_SAVEPOINT,
    "after a savepoint's rollback",
    "after requires_new",
    "on two databases",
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
        other_causes = _TENANT_CAUSES.difference(self.circumstances)
        return self.may_explain(disagreement) and not disagreement.circumstances & other_causes


def has(program, *kinds):
    """Return True for a program on an engine that has each kind of statement."""
    return program.configuration.has_engine and set(kinds) <= {
        type(node) for node in syntax.walk(program)
    }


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


FAULTS = {
    "write that waits behind a savepoint": KnownFault(
        "0.8.0",
        "missing row",
        ("during another session's savepoint", "in a task"),
        has_savepoint_and_tasks,
    ),
    "change from before a retried call": KnownFault(
        "0.8.0", "missing row", ("before the call", _RETRY), has_retry
    ),
    "object added by a before_commit callback": KnownFault(
        "0.8.0", "missing row", (IN_CALLBACK, "unflushed"), has_callback
    ),
    "tenant in a retry after an empty commit": KnownFault(
        "0.8.0", "wrong tenant", (_EMPTY_COMMIT, _RETRY), has_tenant_and_retry
    ),
    "tenant after an abort before the first statement": KnownFault(
        "0.7.0", "wrong tenant", (_EARLY_ABORT, _RETRY), has_tenant_and_retry
    ),
    "tenant after another session's savepoint": KnownFault(
        "0.7.0", "wrong tenant", (_OTHER_SAVEPOINT,), has_tenant_and_savepoint
    ),
    "tenants of two databases in a retry": KnownFault(
        "0.7.0", "wrong tenant", ("on two databases", _RETRY), has_tenant_and_retry
    ),
    "commit through an enlisted session after an abort": KnownFault(
        "0.7.0", "extra row", ("enlisted", "after the function's end"), has_enlist_and_tasks
    ),
}

REPAIRED_IN = {"0.7.0": "0.8.0", "0.8.0": None}
"""The release that follows each of those, or None for the current source."""


def skip_before_commit_callbacks():
    """Plant a bug by which sessions are not flushed before the commit."""
    GlobalTransaction.before_commit = lambda *_: None
