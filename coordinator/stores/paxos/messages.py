"""The requests that a proposer sends to an acceptor database, and their responses. No I/O.

Each request is one database transaction. A response of None means that the acceptor rejected it.

The log is a sequence of slots, numbered from 1. Each slot holds the writes of one store
transaction, so the newest row of a key is its current value. During a ballot one database, the
primary, assigns the slots, and the others replicate them.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any, Union

import msgspec


class LogPosition(msgspec.Struct, frozen=True, array_like=True):
    """A position in the log: the database `id` has the log of `ballot` up to slot `last`."""

    id: str
    ballot: int
    last: int


class AcceptorState(msgspec.Struct, frozen=True, array_like=True):
    """The state that an acceptor database reports.

    Attributes:
        promised: The acceptor rejects all lower ballots.
        ballot: The ballot whose log it has.
        last: The last slot that it has.
        chosen: The slot up to which it knows that a majority has the log.
        trimmed: The slot up to which it has purged tombstones.
        members: The ids of the databases that count towards a quorum.
        former: The previous members during a membership change; otherwise equal to `members`.
        admits: On a primary, the nonces of the restarted acceptors that its ballot readmits.
        votes: False after a restart or restore, which may have lost some of this state.
        nonce: A random value that changes with every restart or restore.
        notes: The highest position that each member is known to have had.
    """

    id: str
    promised: int
    ballot: int
    last: int
    chosen: int
    trimmed: int
    is_primary: bool
    members: frozenset[str]
    former: frozenset[str]
    admits: frozenset[str]
    votes: bool
    nonce: str
    notes: Mapping[str, LogPosition] = {}


class EntryRow(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """One write in a slot. Key and value are hexadecimal; a value of None is a tombstone."""

    key: str
    slot: int
    created: int
    value: str | None


class AppendResult(msgspec.Struct, frozen=True):
    """The response to `Append`: the rows of the slots after `known` up to `last`.

    `trimmed` is the slot up to which the primary has purged tombstones. `result` is the result of
    the request's `work`.
    """

    known: int
    last: int
    trimmed: int
    rows: Sequence[EntryRow]
    result: Any = None


class PrimaryReadResult(msgspec.Struct, frozen=True):
    """The response to `PrimaryRead`, taken when the primary's log ended at slot `last`."""

    last: int
    result: Any


class GetState(msgspec.Struct, frozen=True):
    """Request the `AcceptorState`. The acceptor records any restart or restore that it detects."""


class Bootstrap(msgspec.Struct, frozen=True):
    """Initialize the members of a new log. The response is True if the log has these members."""

    members: frozenset[str]


class RestoreVote(msgspec.Struct, frozen=True):
    """Vote again after the restart that generated `nonce`, because no data was lost."""

    nonce: str


class Verify(msgspec.Struct, frozen=True):
    """Stop voting and record the loss if the log ends below a position that it once had.

    The response is the `AcceptorState`.
    """

    position: LogPosition


class Promise(msgspec.Struct, frozen=True):
    """Request to reject all lower ballots. Returns the `AcceptorState`, once for each ballot."""

    ballot: int


class StartBallot(msgspec.Struct, frozen=True):
    """Become the primary of a promised ballot, keeping the log. The response is the state."""

    ballot: int
    members: frozenset[str]
    former: frozenset[str]
    admits: frozenset[str]


class OpenBallot(msgspec.Struct, frozen=True):
    """Complete a membership change: enough databases have joined, so only the new members count."""

    ballot: int


class JoinBallot(msgspec.Struct, frozen=True):
    """Copy the log of a ballot from its primary. The response is a `LogPosition`."""

    ballot: int
    primary: int


class Append(msgspec.Struct, frozen=True):
    """Execute `work` at the primary. The response is an `AppendResult`.

    A primary whose log ends below `known` has lost data, and rejects the request.
    """

    ballot: int
    known: int
    work: Any
    notes: Sequence[LogPosition] = ()


class Accept(msgspec.Struct, frozen=True):
    """Replicate rows that the primary has written. The response is a `LogPosition`."""

    ballot: int
    written: AppendResult
    notes: Sequence[LogPosition] = ()


class PrimaryRead(msgspec.Struct, frozen=True):
    """Execute read-only transactions or a query at the primary; see `PrimaryReadResult`."""

    ballot: int
    work: Any


class ConfirmBallot(msgspec.Struct, frozen=True):
    """Confirm that no later ballot was promised. The response is a `LogPosition`."""

    ballot: int


AcceptorRequest = Union[  # noqa: UP007 - as in stores/operations.py
    GetState,
    Bootstrap,
    RestoreVote,
    Verify,
    Promise,
    StartBallot,
    OpenBallot,
    JoinBallot,
    Append,
    Accept,
    PrimaryRead,
    ConfirmBallot,
]
