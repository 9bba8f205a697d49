"""Simulated clients: how application code uses a coordinator, and the outcome that it gets.

They wait as `coordinator.transaction.transaction` does: until every branch has completed. At the
deadline they request an abort, wait a little longer, and report what is known.
"""

from __future__ import annotations

from random import Random
from typing import TYPE_CHECKING

from syncpoint.coordinator.events import AbortRequested, CommitRequested, Enlisted, Published
from syncpoint.coordinator.log.base import Proposal, ProposalResult
from syncpoint.coordinator.model import ABORT, Branch, BranchId, Outcome, RunId, SagaStart, Xid
from syncpoint.coordinator.protocol import Phase
from tests.models.simulation.checkers import GroundTruth
from tests.models.simulation.drivers import Driver
from tests.models.simulation.faults import DEADLINE, GRACE, SHAPES, Options
from tests.models.simulation.processes import Process
from tests.models.simulation.resources import Resource, Slot

if TYPE_CHECKING:
    from tests.models.simulation.world import World


class Plan:
    """One client transaction, generated up front so that dropping it does not affect others.

    `branches` holds (resource, writes, refuses), and `deltas` the amount of each writing branch.
    """

    __slots__ = (
        "branches",
        "calls",
        "error",
        "meddle_at",
        "number",
        "polls",
        "process_index",
        "saga",
        "seconds",
        "shape",
        "start",
        "work",
    )

    def __init__(self, number: int, draw: Random, options: Options) -> None:
        self.number = number
        self.shape = options.shape_at(draw.random())
        self.start = options.safety * 0.85 * draw.random()
        self.process_index = int(draw.random() * options.processes)
        self.seconds = DEADLINE
        short, seconds = draw.random(), draw.random()
        if short < 0.3 and options.on("short-deadline"):
            self.seconds = 0.03 + 0.2 * seconds
        self.work = 0.1 * draw.random() + (DEADLINE if draw.random() < 0.02 else 0.0)
        if options.unpreparable and number % 2:
            self.shape = "one-phase"
            self.work += 0.85 * DEADLINE
        self.error = draw.random() < 0.06
        meddle, at = draw.random(), draw.random()
        self.meddle_at = 0.3 * at if meddle < 0.08 else -1.0
        self.polls = [draw.random() * 3.0, draw.random() * 12.0]
        no = options.rate("vote-no", 0.02, 0.2)
        size = (1, 2, 2, 2, 3)[int(draw.random() * 5)]
        if self.shape == "one-phase":
            size = 1
        first = int(draw.random() * options.resources)
        self.branches = []
        for offset in range(min(size, options.resources)):
            resource = (first + offset) % options.resources
            read, refuse = draw.random(), draw.random()
            writes = read >= (0.85 if self.shape == "read-only" else 0.12)
            self.branches.append((resource, writes, refuse < no))
        starts = self.shape in ("plain", "read-only", "last-resource") and number % 3 == 1
        self.saga = f"order {number // 6}" if starts else ""
        self.calls = [
            (int(draw.random() * options.processes), 0.6 * DEADLINE * draw.random() * (2 + call))
            for call in range(1 + int(draw.random() * 3))
        ]

    def __repr__(self) -> str:
        return f"transaction {self.number} ({self.shape} at {self.start:.2f} s)"

    @property
    def deltas(self) -> list[int]:
        """Generate amounts that sum to zero over the writing branches."""
        writers = [index for index, (_, writes, _) in enumerate(self.branches) if writes]
        deltas = [0] * len(self.branches)
        if len(writers) > 1:
            for index in writers:
                deltas[index] = self.number + 1
            deltas[writers[0]] = -(self.number + 1) * (len(writers) - 1)
        return deltas


class OutcomeReporter:
    """Waits for one driver as a caller of `commit()` does, and reports the outcome."""

    __slots__ = ("driver", "has_reported", "late", "truth", "world")

    def __init__(self, driver: Driver, truth: GroundTruth) -> None:
        self.driver = driver
        self.truth = truth
        self.world: World = driver.process.world
        self.late = False
        self.has_reported = False
        driver.watcher = self.look

    def commit(self, sagas: tuple[SagaStart, ...] = ()) -> None:
        if self.driver.core.phase is Phase.ACTIVE:
            unable = (slot.id for slot in self.truth.slots if slot.writes and not slot.can_prepare)
            self.driver.post(CommitRequested(sagas=sagas, cannot_prepare=next(unable, None)))

    def roll_back(self, reason: str) -> None:
        self.late = True
        self.driver.post(AbortRequested(reason))

    def look(self) -> None:
        """Report the outcome if the transaction is over, or is late and decided."""
        if self.has_reported:
            return
        driver = self.driver
        if driver.over or (self.late and driver.core.decided):
            self.report()

    def deadline(self) -> None:
        if self.has_reported:
            return
        driver = self.driver
        self.late = True
        if driver.core.decided:
            self.report()
            return
        driver.post(AbortRequested("the deadline passed", True))
        if not self.has_reported:
            driver.process.later(GRACE, self.give_up)

    def give_up(self) -> None:
        if not self.has_reported:
            self.report()

    def report(self) -> None:
        """Report the driver's current outcome to the client and stop watching the driver."""
        self.has_reported = True
        driver = self.driver
        driver.watcher = None
        self.world.report_outcome(self.truth, driver.outcome, bool(driver.core.heuristic))


class Client:
    """A transaction whose branches are all local: plain, one phase, read only, last resource."""

    def __init__(self, world: World, plan: Plan) -> None:
        self.world = world
        self.plan = plan
        self.process: Process
        self.driver: Driver
        self.reporter: OutcomeReporter
        self.truth: GroundTruth

    def start(self) -> None:
        process = self.world.some_process(self.plan.process_index)
        if process is None:
            self.world.count("no coordinator to begin at")
            return
        self.process = process
        driver = self.begin(process)
        if driver is None:
            return
        self.driver = driver
        self.truth = self.world.checker.truths[driver.core.id]
        self.reporter = self.world.parts.teller(driver, self.truth)
        self.world.started(self.truth, self.plan)
        self.work()

    def begin(self, process: Process) -> Driver | None:
        return process.begin(self.plan.seconds)

    def work(self) -> None:
        self.process.later(self.plan.seconds, self.reporter.deadline)
        if self.plan.meddle_at >= 0.0:
            self.meddle_soon()
        if self.enlist_all():
            self.process.later(self.plan.work, self.finish)
        else:
            self.reporter.roll_back("a resource could not be reached")

    def finish(self) -> None:
        if self.reporter.has_reported or self.driver.core.phase is not Phase.ACTIVE:
            return
        if self.plan.error:
            self.reporter.roll_back("the body raised")
        else:
            self.reporter.commit(self.sagas())

    def sagas(self) -> tuple[SagaStart, ...]:
        """Return the saga to start on commit. Some transactions use the same saga id."""
        if not self.plan.saga:
            return ()
        self.truth.saga = SagaStart(self.plan.saga, RunId(self.truth.id), "place_order")
        return (self.truth.saga,)

    def enlist_all(self) -> bool:
        for (resource, writes, refuses), delta in zip(
            self.plan.branches, self.plan.deltas, strict=True
        ):
            if not self.enlist(self.world.resources[resource], writes, refuses, delta):
                return False
        if self.plan.shape == "last-resource":
            return self.enlist(self.world.last_resource, True, False, 0, last=True)
        return True

    def enlist(
        self, resource: Resource, writes: bool, refuses: bool, delta: int, last: bool = False
    ) -> bool:
        """Run BEGIN and one branch's work. Return False if the resource is unreachable."""
        lacking = not self.process.has(resource)
        if resource.down or lacking or self.driver.core.phase is not Phase.ACTIVE:
            return False
        slot = open_slot(self.process, resource, self.truth)
        slot.writes, slot.refuses, slot.delta, slot.last = writes, refuses, delta, last
        slot.can_prepare = not (self.world.options.stock and resource is self.world.resources[0])
        self.world.checker.enlisted(slot)
        carries = not last and self.world.options.carries and int(slot.id, 16) % 4 == 0
        self.driver.post(Enlisted(slot.branch, None, not last, last, carries))
        return True

    # A third party that knows the id calls `coordinator.abort(id)`.

    def meddle_soon(self) -> None:
        self.driver.post(Published())
        self.world.at(self.plan.meddle_at, self.meddle)

    def meddle(self) -> None:
        process = self.world.some_process(self.plan.process_index + 1)
        if process is None or process.log is not self.process.log:
            return
        proposal = Proposal(self.truth.id, ABORT)
        self.world.count("somebody asks for an abort by id")
        self.world.network.call(
            process, process.log, process.log.propose, proposal, self._meddled, None
        )

    def _meddled(self, _: None, result: ProposalResult | None) -> None:
        """Poll the recorded status, which `coordinator.abort` returns, so that it is checked."""
        self.world.poll(self.truth)


def open_slot(process: Process, resource: Resource, truth: GroundTruth) -> Slot:
    """Create a branch at a resource, named by the process that will prepare it."""
    world = process.world
    branch_id = BranchId(f"{world.number():016x}")
    xid = Xid(process.log.id, process.member, truth.id, branch_id)
    slot = Slot(Branch(xid, resource.name), resource, process, truth, world.now)
    resource.begin(slot)
    world.slots[branch_id] = slot
    truth.slots.append(slot)
    process.slots.append(slot)
    return slot


def make(world: World, plan: Plan) -> Client:
    """Create the client for a plan's shape."""
    from tests.models.simulation.keys import KeyedClient
    from tests.models.simulation.services import HandedClient

    kinds = {"remote": world.parts.remote, "handed": HandedClient, "keyed": KeyedClient}
    assert plan.shape in SHAPES
    return kinds.get(plan.shape, Client)(world, plan)


__all__ = ["Client", "Outcome", "OutcomeReporter", "Plan", "make", "open_slot"]
