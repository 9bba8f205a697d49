"""Group the members and the unfinished sagas of a poll by service. No clock or I/O.

A *root* is the saga at the top of a chain of calls, such as an order. It waits for every service in
which it, or a saga that it has called, cannot proceed.
"""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Iterable, Mapping, Sequence
from enum import StrEnum
from functools import cached_property

import msgspec

from syncpoint.coordinator.engine.statistics.stats import DueWork
from syncpoint.coordinator.members.base import Heartbeat, MemberCounters, SagaCounters
from syncpoint.coordinator.model import MemberId
from syncpoint.saga.core.status import QUEUED, SagaStatus
from syncpoint.saga.journal.monitor import StuckSaga
from syncpoint.saga.journal.relatives import is_generated
from syncpoint.saga.journal.workers import has_function, list_workers

from ...admin.due import measure_sagas
from ...admin.saga_labels import label_function, label_id
from ...admin.sagas import SagaSurvey

COMMAND_SERVICE = "syncpoint"
"""The default name of a coordinator that the `syncpoint` command creates."""


class WaitReason(StrEnum):
    """Why a saga does not proceed in its service, the most serious first."""

    PARKED = "parked"
    NO_WORKER = "no-worker"
    FAILING = "failing"
    RETRYING = "retrying"
    QUEUED = "queued"


class ServiceSurvey:
    """The state of each service. Sagas whose service is unknown are under the empty name."""

    def __init__(self) -> None:
        self.states: dict[str, ServiceState] = {}
        self._statuses: Mapping[str, SagaStatus] = {}
        self._members: Mapping[MemberId, Heartbeat] = {}
        self._current_names: dict[str, str] = {}
        self._by_function: dict[str, str] = {}
        self._roots: dict[str, SagaStatus] = {}

    @classmethod
    def build(
        cls,
        members: Mapping[MemberId, Heartbeat],
        sagas: SagaSurvey,
        at_ms: int,
        overdue_after: float,
    ) -> ServiceSurvey:
        """Survey the services, in time proportional to the number of members and sagas."""
        survey = cls()
        survey._statuses = {status.run: status for status in sagas.statuses}
        survey._members = members
        states = defaultdict[str, ServiceState](ServiceState)
        for member, heartbeat in members.items():
            for name in list_services(heartbeat):
                states[name].members[member] = heartbeat
            for worker in list_workers(heartbeat):
                for former in worker.services[1:]:
                    survey._current_names[former] = worker.services[0]
        for status in sagas.statuses:
            states[survey.find_service(status)].sagas.append(status)
        stuck = {saga.status.run: saga for saga in sagas.stuck}
        for name, state in states.items():
            state.due = measure_sagas(
                state.sagas, members, at_ms, overdue_after, is_outbox_capped=sagas.outbox.capped
            )
            state.stuck = [stuck[status.run] for status in state.sagas if status.run in stuck]
            is_down = bool(name) and not state.has_worker
            for status in state.sagas:
                is_queued = status.classify(at_ms, members) == QUEUED
                if reason := _classify(status, stuck.get(status.run), is_queued, is_down):
                    roots = state.waits.setdefault(reason, {})
                    roots.setdefault(survey.find_root(status).run, status)
        survey.states = dict(sorted(states.items()))
        return survey

    def find_service(self, status: SagaStatus) -> str:
        """Return a saga's service. If it has no name, that of the processes that can run it."""
        if status.service or status.is_lra:
            return self._current_names.get(status.service, status.service)
        if owner := self._members.get(MemberId(status.owner)):
            return owner.service
        if status.function not in self._by_function:
            names = {
                heartbeat.service
                for heartbeat in self._members.values()
                if any(has_function(each, status.function) for each in list_workers(heartbeat))
            }
            self._by_function[status.function] = names.pop() if len(names) == 1 else ""
        return self._by_function[status.function]

    def find_root(self, status: SagaStatus) -> SagaStatus:
        """Return the topmost unfinished saga that has called this one, or else the saga itself."""
        children = []
        while status.run not in self._roots and status.parent_run in self._statuses:
            children.append(status.run)
            status = self._statuses[status.parent_run]
        root = self._roots.get(status.run, status)
        self._roots |= dict.fromkeys(children, root)
        return root

    def label_saga(self, saga: str) -> str:
        """Return a saga's id, or a label if it is a child with a generated id."""
        child = self._children.get(saga) if is_generated(saga) else None
        if child is None:
            return label_id(saga)  # it has ended, so its root is not known here
        return f"{label_function(child.function, child.service)}, for {self.find_root(child).saga}"

    @cached_property
    def _children(self) -> Mapping[str, SagaStatus]:
        statuses = self._statuses
        return {each.saga: each for each in statuses.values() if each.parent_run in statuses}


class ServiceState(msgspec.Struct):
    """The live members and the unfinished sagas of one service.

    Attributes:
        waits: By reason and by the run of a root, the oldest saga that holds that root up here.
    """

    members: dict[MemberId, Heartbeat] = {}
    sagas: list[SagaStatus] = []
    stuck: Sequence[StuckSaga] = ()
    due: Sequence[DueWork] = ()
    waits: dict[WaitReason, dict[str, SagaStatus]] = {}

    @property
    def has_worker(self) -> bool:
        """True if a live process that is not drained takes sagas from the queue."""
        return any(map(list_workers, self.members.values()))

    def count_waiting(self, reasons: Iterable[WaitReason] = WaitReason) -> int:
        """Count the roots that wait for any of these reasons."""
        return len(set[str]().union(*(self.waits.get(reason, ()) for reason in reasons)))


class ServiceHistory:
    """When each service last had a live process, and last counted each kind of failure."""

    def __init__(self) -> None:
        self.seen_ms: dict[str, int] = {}
        self._failed_ms: dict[tuple[str, str, str], int] = {}
        """By counter, label and service."""

    def add(self, heartbeat: Heartbeat, previous: MemberCounters, now_ms: int) -> None:
        """Note a live member, and its failures since the `previous` counters."""
        counters = heartbeat.counters
        has_worked = counters.committed or counters.aborted or counters.unknown or counters.rejected
        if not (has_worked or heartbeat.saga_workers or heartbeat.sweeps):
            return  # a command, or a daemon that is starting, under the application's name
        failures = _count_failures(counters) - _count_failures(previous)
        for service in list_services(heartbeat):
            self.seen_ms[service] = now_ms
            self._failed_ms |= {(counter, label, service): now_ms for counter, label in failures}

    def prune(self, before_ms: int) -> None:
        """Forget everything before a time."""
        self.seen_ms = {key: ms for key, ms in self.seen_ms.items() if ms >= before_ms}
        self._failed_ms = {key: ms for key, ms in self._failed_ms.items() if ms >= before_ms}

    def list_failed(self, counter: str, since_ms: int, label: str = "") -> list[str]:
        """Return the services whose counter, such as `failed`, `rejected` or `undone`, rose."""
        return [
            service
            for service in self.seen_ms
            if self._failed_ms.get((counter, label, service), -1) >= since_ms
        ]

    def find_dropped_events(self, since_ms: int) -> dict[str, int]:
        """Return when each service last dropped a committed event, if it has since `since_ms`."""
        services = self.list_failed("dropped", since_ms)
        return {service: self._failed_ms["dropped", "", service] for service in services}


def _count_failures(counters: MemberCounters) -> Counter[tuple[str, str]]:
    counters = counters.exclude_internal()
    sagas = counters.sagas or SagaCounters()
    counts = Counter({("failed", ""): counters.failed, ("unknown", ""): counters.unknown})
    counts["rejected", ""] = counters.rejected
    counts["dropped", ""] = sagas.dropped_events
    counts.update({("undeclared", label): count for label, count in sagas.undeclared.items()})
    counts.update({("undone", label): count for label, count in sagas.undone.items()})
    return counts


def list_services(heartbeat: Heartbeat) -> set[str]:
    """Return the names of a member's coordinator and `Sagas` objects; none for operators' tools."""
    workers = heartbeat.saga_workers or ()
    if not workers and (heartbeat.is_daemon or heartbeat.service == COMMAND_SERVICE):
        return set()
    return {heartbeat.service, *(each.services[0] for each in workers if each.services)} - {""}


def _classify(
    status: SagaStatus, stuck: StuckSaga | None, is_queued: bool, is_down: bool
) -> WaitReason | None:
    if status.parked:
        return WaitReason.PARKED
    if (stuck and stuck.is_unowned) or (is_queued and is_down):
        return WaitReason.NO_WORKER
    if status.retrying:
        return WaitReason.FAILING if stuck else WaitReason.RETRYING
    return WaitReason.QUEUED if is_queued else None
