"""An immutable search state, and the messages that may be in flight in it."""

from __future__ import annotations

from typing import Any, NamedTuple

import msgspec

from syncpoint.coordinator.events import CommitOnePhase
from syncpoint.coordinator.model import TransactionId, Vote, VoteKind

ABSENT, WORKING, CUT, READING, PREPARED, QUARANTINED, COMMITTED, ABORTED, LEFT = range(9)
"""Branch states. CUT: its client disconnected, unnoticed by the server. LEFT: read-only."""
STATES = (
    "not begun",
    "working",
    "cut off",
    "reading",
    "prepared",
    "quarantined",
    "committed",
    "aborted",
    "left",
)

GONE, DONE, CALLS = -1, -2, -3
"""Markers in place of a core: crashed; finished; has not yet requested the key."""

NO_SENDER = -1
"""The sender of an abandoned request."""

YES = Vote(VoteKind.PREPARED, b"xid8")

NOT_REPORTED, REPORTED_COMMITTED, REPORTED_ABORTED = range(3)


class Message(NamedTuple):
    """A request in flight: an action of a core, a completion record or a client request."""

    sender: int
    transaction: int
    what: Any


class State(NamedTuple):
    """Everything that the future depends on."""

    originals: tuple[int, ...]
    sweepers: tuple[int, ...]
    log: int
    branches: tuple[int, ...]
    mail: tuple[int, ...]
    reported: tuple[int, ...]
    crashes: tuple[int, ...]
    faults: int
    requests: int
    """Number of requests made to a called service."""
    enlisted_branch: int
    """The branch whose response was enlisted, or -1."""
    late: bool
    """Longer than the retention has passed since the beginning."""
    meddled: bool


class Draft:
    """Mutable copy of a state."""

    __slots__ = (
        "branches",
        "crashes",
        "enlisted_branch",
        "faults",
        "late",
        "log",
        "mail",
        "meddled",
        "originals",
        "reported",
        "requests",
        "sweepers",
    )

    def __init__(self, state: State) -> None:
        self.originals = list(state.originals)
        self.sweepers = list(state.sweepers)
        self.log = state.log
        self.branches = list(state.branches)
        self.mail = list(state.mail)
        self.reported = list(state.reported)
        self.crashes = list(state.crashes)
        self.faults = state.faults
        self.requests = state.requests
        self.enlisted_branch = state.enlisted_branch
        self.late = state.late
        self.meddled = state.meddled

    def twin(self) -> Draft:
        return Draft(self.frozen())

    def frozen(self) -> State:
        self.mail.sort()
        return State(
            tuple(self.originals),
            tuple(self.sweepers),
            self.log,
            tuple(self.branches),
            tuple(self.mail),
            tuple(self.reported),
            tuple(self.crashes),
            self.faults,
            self.requests,
            self.enlisted_branch,
            self.late,
            self.meddled,
        )


# Requests other than the actions of a core.


class Serve(msgspec.Struct, frozen=True):
    """A request to a called service: work, prepare, and respond with the vote."""

    request: int


class Became(msgspec.Struct, frozen=True):
    """A query for the outcome of a one-phase commit whose response was lost."""

    action: CommitOnePhase


class Settle(msgspec.Struct, frozen=True):
    """A request by another caller under the key to resolve the previous attempt."""

    former: TransactionId


class Name(msgspec.Struct, frozen=True):
    """A request by that caller to register its own attempt."""

    former: TransactionId


class ReadKey(msgspec.Struct, frozen=True):
    """A query for the key's holder after a rejection."""

    former: TransactionId


class Slow(msgspec.Struct, frozen=True):
    """A response in flight, if the bounds separate responses from effects."""

    request: Any
    answer: Any
