"""The configuration of the consumer torture, and the evidence that it collects."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from enum import StrEnum
from typing import Any, NamedTuple

import msgspec

MEMBERS: Mapping[str, Mapping[str, Any]] = {
    "async": {},
    "sync": {"blocking": True, "concurrency": 2},
    "async-batches": {"records_per_transaction": 5, "concurrency": 2},
    "sync-batches": {"blocking": True, "records_per_transaction": 5},
}
"""The arguments of each member's `Consumer`."""


class RecordKind(StrEnum):
    """A record's value, which determines how its handler ends."""

    GOOD = "good"
    FLAKY = "flaky"
    """The handler raises the first time in each process."""
    RAISING = "raising"
    VIOLATING = "violating"
    """A deferred constraint fails the COMMIT."""
    UNDECODABLE = "undecodable"

    @property
    def is_bad(self) -> bool:
        return self not in (RecordKind.GOOD, RecordKind.FLAKY)


class MemberPlan(msgspec.Struct, frozen=True):
    """The configuration of a consumer process. The group has the name of the source topic."""

    database: str
    servers: str
    source: str
    sink: str
    timeout: float
    planted: str | None
    member: str = ""
    client_id: str = ""


class RecordPlace(NamedTuple):
    """The position of a record in the source topic."""

    partition: int
    offset: int

    def __str__(self) -> str:
        return f"record {self.partition}/{self.offset}"


class HandlerCall(NamedTuple):
    """One call of a handler. Its row and the record that it sends have the same random token."""

    place: RecordPlace
    token: str


class HandledRow(NamedTuple):
    """The committed row of a call. The rows of a batch have the same `xid`."""

    call: HandlerCall
    member: str
    xid: str


class MemberFault(NamedTuple):
    """An injected fault, with its observed effects."""

    kind: str
    call: HandlerCall | None
    """The call whose transaction the fault interrupted."""
    has_left_group: bool = False
    was_outcome_unknown: bool = False


class GroupEvidence(msgspec.Struct, frozen=True):
    """The result of a run. Rows and sent records are in the order in which they were written."""

    members: Sequence[str]
    produced: Mapping[RecordPlace, RecordKind]
    rows: Sequence[HandledRow]
    sent: Sequence[HandlerCall]
    dead_letters: Sequence[tuple[RecordPlace, str]]
    """The place and the stored value of each dead letter."""
    kafka_offsets: Mapping[int, int]
    faults: Sequence[MemberFault]
    failures: Sequence[str] = ()
    """Unexpected exits, and waits for progress that expired."""
