"""Faults of recorded releases that the generator must find, and bugs that are planted for it."""

from __future__ import annotations

from dataclasses import dataclass

from syncpoint.coordinator.transaction.transaction import GlobalTransaction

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
        repaired_in: The next release, or None for the current source.
        modes: The values of `auto_enlist` under which an engine has the fault.
    """

    release: str
    repaired_in: str | None
    modes: tuple
    kind: str
    circumstances: tuple

    def matches(self, disagreement):
        """Return True if a disagreement has this fault's circumstances, and those of no other."""
        needed = set(self.circumstances)
        has_other_cause = disagreement.circumstances & (_TENANT_CAUSES - needed)
        is_kind = disagreement.kind == self.kind
        return is_kind and needed <= disagreement.circumstances and not has_other_cause


_AUTO = ("strict", True)
_ANY = (*_AUTO, False)

FAULTS = {
    "write that waits behind a savepoint": KnownFault(
        "0.8.0", None, _AUTO, "missing row", ("during another session's savepoint", "in a task")
    ),
    "change from before a retried call": KnownFault(
        "0.8.0", None, _ANY, "missing row", ("before the call", _RETRY)
    ),
    "object added by a before_commit callback": KnownFault(
        "0.8.0", None, _ANY, "missing row", (IN_CALLBACK, "unflushed")
    ),
    "tenant in a retry after an empty commit": KnownFault(
        "0.8.0", None, _AUTO, "wrong tenant", (_EMPTY_COMMIT, _RETRY)
    ),
    "tenant after an abort before the first statement": KnownFault(
        "0.7.0", "0.8.0", _AUTO, "wrong tenant", (_EARLY_ABORT, _RETRY)
    ),
    "tenant after another session's savepoint": KnownFault(
        "0.7.0", "0.8.0", _AUTO, "wrong tenant", (_OTHER_SAVEPOINT,)
    ),
    "tenants of two databases in a retry": KnownFault(
        "0.7.0", "0.8.0", _AUTO, "wrong tenant", ("on two databases", _RETRY)
    ),
    "commit through an enlisted session after an abort": KnownFault(
        "0.7.0", "0.8.0", (False,), "extra row", ("enlisted", "after the function's end")
    ),
}


def skip_before_commit_callbacks():
    """Plant a bug by which sessions are not flushed before the commit."""
    GlobalTransaction.before_commit = lambda *_: None
