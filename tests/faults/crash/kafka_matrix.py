"""The matrix with Kafka beside the two databases, in the modes in which it votes or decides.

Every transaction moves money in both databases and sends two records to partitions of its own. The
boundaries are those of `tests.faults.crash.matrix`, and three more:

    note:after      the log knows the transactional id, and nothing is open under it
    send:after      the first record is at the broker, the second is not sent
    events EndTxn   on its way to the broker, for faults of the network
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from itertools import groupby

from syncpoint.participants.kafka.config import KafkaMode
from tests.faults.crash.matrix import (
    ABORTED,
    COMMITTED,
    PARTICIPANTS,
    UNKNOWN,
    Case,
    Fault,
    Scenario,
)
from tests.support.servers.kafka_versions import LATEST, VERSION

EVENTS = "events"
NOTED = "note:after"
SENT = "send:after"
END = "events EndTxn"
MAX_PROCESSES = 40
MODES = (KafkaMode.PREPARED, KafkaMode.LAST_RESOURCE)


class KafkaCase(Case, frozen=True, kw_only=True):
    """`mode` is that of the topic."""

    mode: KafkaMode

    @property
    def name(self) -> str:
        return f"{self.mode} / {self.way} / {self.point} {self.occurrence} / {self.fault}"

    @property
    def writers(self) -> tuple[str, ...]:
        return (*PARTICIPANTS, EVENTS)

    @property
    def decider(self) -> str:
        return EVENTS if self.mode is KafkaMode.LAST_RESOURCE else ""

    @property
    def is_representative(self) -> bool:
        """Whether CI may sample this case.

        It kills the process at every boundary of a commit, except those of the first votes in the
        second mode, and at one boundary of each abort. Most other faults run in one mode, and a
        killed broker only where readers could see a failure.
        """
        if self.way is not Scenario.COMMIT:
            is_first = (self.point, self.occurrence) == ("rollback:before", 1)
            return self.fault is Fault.KILLED and is_first
        if self.fault is Fault.PAUSED:
            return self.mode is KafkaMode.LAST_RESOURCE
        if self.fault is Fault.BROKER_KILLED:
            last = self.occurrence == 3 and self.point != "prepare:before"
            return self.mode is KafkaMode.PREPARED and (last or self.point.startswith("decide"))
        is_vote = self.point.startswith(("note", "prepare")) and self.occurrence < 3
        return not (self.decider and (is_vote or self.fault is Fault.CUT))

    @property
    def is_decided(self) -> bool:
        """Whether the commit is already decided, in the log or at a last resource's broker."""
        effect, _, when = self.point.partition(":")
        decides = "ask" if self.decider else "decide"
        followed = ("record-answer", "commit", "forget")
        return (effect == decides and when == "after") or effect in followed

    @property
    def outcomes(self) -> frozenset[str]:
        if self.way is not Scenario.COMMIT:
            return frozenset({ABORTED})
        if self.is_decided or self.point == END:
            return frozenset({COMMITTED})
        if self.fault is Fault.BROKER_KILLED:  # it usually restarts before the deadline
            return frozenset({COMMITTED, ABORTED})
        return frozenset({ABORTED})

    @property
    def allowed_outcomes(self) -> frozenset[str]:
        return super().allowed_outcomes | (
            {UNKNOWN} if self.fault is Fault.BROKER_KILLED else set()
        )


def _points(effect: str, times: int) -> list[tuple[str, int]]:
    return [(f"{effect}:{when}", n + 1) for when in ("before", "after") for n in range(times)]


def boundaries(mode: KafkaMode, way: Scenario) -> list[tuple[str, int]]:
    """Return every effect boundary of a scenario, with its occurrence."""
    prepares, rollbacks = _points("prepare", 3), _points("rollback", 3)
    if way is Scenario.ABORT:
        return rollbacks
    if way is Scenario.VOTE_NO:
        return prepares + rollbacks
    if mode is KafkaMode.PREPARED:
        return prepares + _points("decide", 1) + _points("commit", 3) + _points("forget", 1)
    last_resource_points = _points("decide", 1) + _points("ask", 1) + _points("record-answer", 1)
    return prepares + last_resource_points + _points("commit", 2) + _points("forget", 1)


_PAUSED_AT = {
    (SENT, 1),
    ("prepare:after", 3),
    *_points("decide", 1),
    *_points("ask", 1),
    ("record-answer:before", 1),
    ("commit:before", 1),
}


def kafka_cases() -> Iterator[KafkaCase]:
    """The whole matrix, in the modes that the brokers support."""
    for mode in MODES if VERSION == LATEST else [KafkaMode.LAST_RESOURCE]:
        commit = boundaries(mode, Scenario.COMMIT)
        if VERSION == LATEST:  # only a pooled id is recorded in the log
            yield KafkaCase(Scenario.COMMIT, NOTED, 1, Fault.KILLED, mode=mode)
        for fault in (Fault.KILLED, Fault.BROKER_KILLED):
            yield KafkaCase(Scenario.COMMIT, SENT, 1, fault, mode=mode)
            for way in (Scenario.COMMIT, Scenario.ABORT, Scenario.VOTE_NO):
                for point, occurrence in boundaries(mode, way):
                    yield KafkaCase(way, point, occurrence, fault, mode=mode)
        for point, occurrence in [(SENT, 1), *commit]:
            if (point, occurrence) in _PAUSED_AT:
                yield KafkaCase(Scenario.COMMIT, point, occurrence, Fault.PAUSED, mode=mode)
        for fault in (Fault.LOST, Fault.CUT):
            yield KafkaCase(Scenario.COMMIT, END, 1, fault, mode=mode)


def kafka_batches(cases: Iterable[KafkaCase]) -> Iterator[list[KafkaCase]]:
    """Group the cases by mode and fault into batches of limited size."""

    def kind(case: KafkaCase) -> tuple[str, str]:
        return case.mode, case.fault

    for _, group in groupby(sorted(cases, key=kind), key=kind):
        rest = list(group)
        while rest:
            yield rest[:MAX_PROCESSES]
            del rest[:MAX_PROCESSES]
