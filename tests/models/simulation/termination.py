"""Termination checks: after healing, nothing may remain after a bounded number of rounds.

First every transaction must complete while its record is retained. Then time passes, new
transactions must commit, and the log must be empty below the horizon.
"""

from __future__ import annotations

from collections.abc import Callable
from random import Random
from typing import TYPE_CHECKING

from syncpoint.coordinator.log.base import DecisionRecord
from syncpoint.coordinator.model import Outcome, TransactionId, Verdict
from tests.models.simulation.checkers import (
    COMMITTED,
    PREPARED,
    WORKING,
    Violation,
    saga_has_started,
)
from tests.models.simulation.clients import Client, Plan
from tests.models.simulation.faults import (
    HEARTBEAT_INTERVAL,
    RETENTION,
    SWEEP_INTERVAL,
    TIMEOUT_MAX,
)

if TYPE_CHECKING:
    from tests.models.simulation.logserver import LogServer
    from tests.models.simulation.world import World

SETTLE = TIMEOUT_MAX * 1.5 + 4 * SWEEP_INTERVAL + 2.0
FORGET = RETENTION + 4.0 + 5 * SWEEP_INTERVAL
"""Time limits for completing and for purging everything, in simulated seconds."""


def check_termination(world: World) -> None:
    world.last_resource.expire()
    if _parked(world):
        _run_while(world, _something_is_open, SETTLE)
        _check_nothing_is_open(world)
        world.count("S46 all others end beside a record that cannot be read")
        for log in world.logs:
            log.poisoned.clear()
    _run_while(world, _something_is_open, SETTLE)
    _check_nothing_is_open(world)
    for truth in world.checker.truths.values():
        world.poll(truth)
    old = max(world.checker.truths, default=None)
    _let_time_pass(world)
    probes = [Probe(world, process_index) for process_index in range(world.options.processes)]
    world.run_until(world.now + HEARTBEAT_INTERVAL)
    for probe in probes:
        probe.begin_now()
    world.run_until(world.now + 0.8)
    for probe in probes:
        probe.require_commit()
    if old is not None:
        _run_while(world, lambda _: any(log.horizon <= old for log in world.logs), FORGET)
        _run_while(world, lambda _: _remains(world, old) is not None, FORGET)
        _check_log_is_empty(world, old)
    world.checker.at_the_end()
    _check_sagas_started_with_commits(world)
    for truth in world.checker.truths.values():
        world.poll(truth)


def _check_sagas_started_with_commits(world: World) -> None:
    for truth in world.checker.truths.values():
        if truth.saga is None or truth.lost:
            continue
        log: LogServer = truth.log  # type: ignore[assignment]
        begun = saga_has_started(truth, log.register)
        committed = truth.outcome is Verdict.COMMIT or truth.reported is Outcome.COMMITTED
        if begun is not committed:
            raise Violation("sagas", f"{truth.id} committed: {committed}, its saga stands: {begun}")
        world.count("a saga begins with its transaction", begun)


def _parked(world: World) -> set[TransactionId]:
    """Return transactions with an unreadable record, which an operator must repair first."""
    return set[TransactionId]().union(*(log.poisoned for log in world.logs))


def _run_while(world: World, unfinished: Callable[[World], bool], most: float) -> None:
    """Advance the world in small steps until it has finished or the limit is reached."""
    end = world.now + most
    while world.now < end and unfinished(world):
        world.run_until(world.now + 0.3)


def _something_is_open(world: World) -> bool:
    parked = _parked(world)
    if any(p.drivers.keys() - parked or not (p.alive and p.ready) for p in world.processes):
        return True
    for resource in world.resources:
        for slot in resource.slots.values():
            if slot.truth.id in parked:
                continue
            left = slot.shown or slot.log.lost
            if slot.state == WORKING or (slot.state == PREPARED and not left):
                return True
    return any(
        record.transaction not in parked
        for log in world.logs
        for record in log.register.scan(None, 1 + len(parked)).records
    )


def _check_nothing_is_open(world: World) -> None:
    parked = _parked(world)
    world.checker.at_the_end(parked)
    for log in world.logs:
        incidents = {incident.gid for incident in log.register.incidents()}
        for record in log.register.scan(None, 1000).records:
            assert isinstance(record, DecisionRecord)
            waits = [b for b in record.decision.branches if b.id not in record.ended]
            if waits and all(str(branch.xid) in incidents for branch in waits):
                continue
            if record.transaction not in parked:
                raise Violation("I6", f"{record} is unfinished in {log}")
    for process in world.processes:
        for transaction, driver in process.drivers.items():
            if transaction not in parked:
                raise Violation("I6", f"{process} still drives {driver.core!r}")


def _let_time_pass(world: World) -> None:
    """Advance the clocks without making any event due earlier.

    A log restored by a clock that was ahead accepts no id before that clock's time.
    """
    world.epoch_ms += int((FORGET + max(world.fastest, 0.0)) * 1000)


def _check_log_is_empty(world: World, newest: TransactionId) -> None:
    for log in world.logs:
        if log.horizon <= newest:
            raise Violation("I6", f"the horizon of {log} stays at {log.horizon}")
    remains = _remains(world, newest)
    if remains is not None:
        raise Violation("I6", f"{remains} is below the horizon and stays")


def _remains(world: World, newest: TransactionId) -> DecisionRecord | None:
    """Find a record that should have been purged and does not need an operator."""
    for log in world.logs:
        incidents = {incident.gid for incident in log.register.incidents()}
        for record in log.register.scan(None, 1000, unfinished_only=False).records:
            assert isinstance(record, DecisionRecord)
            waits = [b for b in record.decision.branches if b.id not in record.ended]
            if record.transaction > newest or any(str(b.xid) in incidents for b in waits):
                continue
            return record
    return None


class Probe:
    """A new transaction after healing, which must commit."""

    def __init__(self, world: World, process_index: int) -> None:
        self.world = world
        plan = Plan(1000 + process_index, Random(process_index), world.options)
        plan.shape, plan.process_index, plan.seconds, plan.work = "plain", process_index, 1.0, 0.01
        plan.error, plan.meddle_at, plan.polls, plan.saga = False, -1.0, [], ""
        plan.branches = [(0, True, False), (1, not world.options.stock, False)]
        self.client = Client(world, plan)

    def begin_now(self) -> None:
        self.client.start()

    def require_commit(self) -> None:
        slots = self.client.truth.slots if hasattr(self.client, "truth") else []
        if not slots or any(slot.state != COMMITTED for slot in slots):
            raise Violation("I6", f"a fresh transaction did not commit after healing: {slots}")
