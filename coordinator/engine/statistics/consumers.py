"""The state of Kafka consumers, for metrics and tools, which also run without aiokafka."""

from __future__ import annotations

import re
from collections.abc import Sequence
from enum import StrEnum
from typing import Literal

import msgspec

from ...runtime.commands import format_command

_PROBLEM = re.compile(r"consumer (.+) is (stopped|stuck): (.*)", re.DOTALL)


def format_group_command(verb: str, group: str, *options: str) -> str:
    """Return a `syncpoint consumers` command for a group, whose name may look like an option."""
    words = [*options, "--", group] if group.startswith("-") else [group, *options]
    return format_command("consumers", verb, *words)


class PartitionStatus(msgspec.Struct, frozen=True):
    """A group's progress in one partition.

    `offset` is the next to handle, and `end_offset` is the last stable offset. `lag` counts the
    records between them; a large one includes transaction markers. `age_seconds` is the age of the
    first. `failure` is the exception class with which the record at `failed_offset` fails. If `lag`
    is null, `problem` says why. `monitored` is false if that is a missing ACL.

    `failure_message` is the exception's masked message. It may quote the record, so it is set only
    in the view of a single group, and hidden from roles below operator.
    """

    topic: str
    partition: int
    offset: int
    end_offset: int | None = None
    lag: int | None = None
    age_seconds: float = 0.0
    failed_offset: int | None = None
    failure: str = ""
    problem: str = ""
    monitored: bool = True
    failure_message: str = ""


class GroupStatus(msgspec.Struct, frozen=True):
    """A consumer group in mode `outbox`. `dead_letter_seconds` is the oldest dead letter's age."""

    participant: str
    group: str
    partitions: Sequence[PartitionStatus] = ()
    dead_letters: int = 0
    dead_letter_seconds: float = 0.0

    @property
    def name(self) -> str:
        """The name in metrics and alerts."""
        return f"{self.participant}/{self.group}"

    @property
    def problem(self) -> str:
        """Why the lag is unknown, or ""."""
        return next((each.problem for each in self.partitions if each.problem), "")

    @property
    def lag(self) -> int | None:
        """The lag of all partitions, or None if that of one is unknown."""
        return None if self.problem else sum(each.lag or 0 for each in self.partitions)

    @property
    def measured_lag(self) -> int | None:
        """The lag of the partitions that could be measured, or None if all have a problem."""
        lags = [each.lag for each in self.partitions if each.lag is not None]
        return sum(lags) if lags else self.lag

    @property
    def problems(self) -> dict[str, PartitionStatus]:
        """A partition with an unknown lag for each topic that has one."""
        found: dict[str, PartitionStatus] = {}
        for each in self.partitions:
            if each.problem:
                found.setdefault(each.topic, each)
        return found

    @property
    def age_seconds(self) -> float:
        """The age of the oldest unhandled record, or 0."""
        return max((each.age_seconds for each in self.partitions), default=0.0)

    @property
    def failing(self) -> list[PartitionStatus]:
        """The partitions whose next record fails."""
        return [each for each in self.partitions if each.failure]


class Supersession(StrEnum):
    """Whether a group has handled a later record with a dead letter's key.

    It is `unknown` if Kafka no longer has the records that would tell, and `unchecked` if they
    could not be read in time.
    """

    NONE = "none"
    SUPERSEDED = "superseded"
    UNKNOWN = "unknown"
    UNCHECKED = "unchecked"

    @property
    def needs_choice(self) -> bool:
        """Whether a retry leaves the dead letter out, unless an operator includes it."""
        return self in (Supersession.SUPERSEDED, Supersession.UNKNOWN)

    @property
    def explanation(self) -> str:
        """A sentence for operators, or "" for `NONE`."""
        return _EXPLANATIONS.get(self, "")


_EXPLANATIONS = {
    Supersession.SUPERSEDED: (
        "Superseded: the group has handled or discarded a later record with this key, and a retry "
        "could overwrite its work."
    ),
    Supersession.UNKNOWN: (
        "May be superseded: Kafka no longer has this record, or the group's offsets or the topic's "
        "partitions have changed. A retry could overwrite the work of a later record with this key."
    ),
    Supersession.UNCHECKED: (
        "Not checked for later records with this key, because they could not be read in time. A "
        "retry checks that first."
    ),
}


class DeadLetterSummary(msgspec.Struct, frozen=True):
    """A dead letter. `key` and `message` are masked and shortened, and only operators get them.

    `is_withheld` is true if the key is missing because the record is too large to mask.
    """

    id: int
    topic: str
    partition: int
    offset: int
    error_type: str
    created_ms: int
    key: str | None = None
    message: str = ""
    is_withheld: bool = False
    supersession: Supersession = Supersession.UNCHECKED


class DeadLetterRecord(msgspec.Struct, frozen=True, kw_only=True):
    """The masked value, headers and traceback of a dead letter. `size` is in bytes."""

    value: str | None
    headers: Sequence[tuple[str, str | None]]
    is_shortened: bool
    size: int
    timestamp_ms: int | None
    traceback: str


class ConsumerProblem(msgspec.Struct, frozen=True, order=True):
    """A stopped or stuck consumer of any mode. `name` is `participant/group`."""

    name: str
    state: Literal["stopped", "stuck"]
    cause: str

    def __str__(self) -> str:
        """Return the text for a heartbeat's problems. Other releases show it, or parse it."""
        return f"consumer {self.name} is {self.state}: {self.cause}"

    @classmethod
    def parse(cls, text: str) -> ConsumerProblem | None:
        """Parse one of a heartbeat's problems, or return None if it is not a consumer's."""
        match = _PROBLEM.fullmatch(text)
        if match is None:
            return None
        return cls(match[1], "stopped" if match[2] == "stopped" else "stuck", match[3])
