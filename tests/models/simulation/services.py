"""Transactions across processes: called services that vote unprompted, and handed-over votes.

A called service prepares by itself and returns its vote with the response. A request without a
response is abandoned: the service is asked to roll back, and the request is repeated with another
branch. In the handed shape the preparer has no driver. It passes the votes to one coordinator and,
after a timeout, to a second, so both may drive the transaction.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import TYPE_CHECKING, Any

from syncpoint.coordinator.events import (
    AbortRequested,
    Commit,
    CommitRequested,
    Enlisted,
    Published,
    Rollback,
)
from syncpoint.coordinator.log.base import Incident, ReadResult
from syncpoint.coordinator.model import (
    FINISHED,
    BranchOutcome,
    BranchOutcomeKind,
    Outcome,
    TransactionId,
    Vote,
    VoteKind,
)
from syncpoint.coordinator.protocol import Phase
from tests.models.simulation.clients import Client, OutcomeReporter, Plan, open_slot
from tests.models.simulation.drivers import Driver
from tests.models.simulation.processes import Process
from tests.models.simulation.resources import OTHER_PROCESS, Slot

if TYPE_CHECKING:
    from tests.models.simulation.world import World

RESPONSE_TIMEOUT = 0.25
MAX_REQUESTS = 3
HASTY, SLEEPY, STALKED = 3, 4, 5
"""Every nth transaction respectively commits before its last call returns, is served by a process
that pauses before responding, or receives orders from an untrusted party.
"""


class Wire:
    """The link between two processes. It is never down, but may lose messages."""

    down = False


WIRE = Wire()


def _nothing(_: Any, __: Any) -> None:
    """Ignore the response."""


class PendingOrder:
    """A driver's pending order. Only the first response or timeout counts."""

    __slots__ = ("action", "driver")

    def __init__(self, driver: Driver, action: Commit | Rollback) -> None:
        self.driver = driver
        self.action: Commit | Rollback | None = action

    def take(self, ending: BranchOutcome | None) -> None:
        action, self.action = self.action, None
        if isinstance(action, Rollback):  # an undelivered order is left to the service's sweep
            self.driver._rolled_back(action, ending or FINISHED)
        elif action is not None and ending is not None:
            self.driver._committed(action, ending)
        elif action is not None:
            process = self.driver.process
            process.world.network.call(
                process, process.log, process.log.read, self.driver.core.id, self._read, action
            )

    def _read(self, action: Commit, reading: ReadResult | None) -> None:
        """Check the record, since an unreachable service may have completed the branch."""
        record = None if reading is None else reading.record
        if reading is not None and (record is None or action.branch.id in record.ended):
            self.driver._committed(action, FINISHED)
            return
        process = self.driver.process
        process.world.network.call(
            process, process.log, process.log.incidents, None, self._looked, action
        )

    def _looked(self, action: Commit, incidents: Sequence[Incident] | None) -> None:
        """Check whether the service's sweep has raised an incident for the branch."""
        gid = str(action.branch.xid)
        matching = [incident for incident in incidents or () if incident.gid == gid]
        kind = (matching[0].kind or BranchOutcomeKind.HEURISTIC_HAZARD) if matching else None
        self.driver._committed(
            action, None if kind is None else BranchOutcome(kind, matching[0].evidence)
        )


Order = tuple[Process, Commit | Rollback, PendingOrder | None, bool]
"""The recipient, the action, the waiter, and whether it has the cluster's signature."""


class RemoteClient(Client):
    """All branches but the first are prepared by called services."""

    def __init__(self, world: World, plan: Plan) -> None:
        super().__init__(world, plan)
        self.request = 0
        self.branch_index = 0
        self.service: Process | None = None
        self.prepared: list[tuple[Process, int, Slot]] = []
        self.is_hasty = plan.number % HASTY == 0 and len(plan.branches) > 1
        self.deltas = [0] * len(plan.branches) if self.is_hasty else plan.deltas

    def work(self) -> None:
        self.process.later(self.plan.seconds, self.reporter.deadline)
        self.driver.post(Published())  # before the header leaves
        resource, writes, refuses = self.plan.branches[0]
        if not self.enlist(self.world.resources[resource], writes, refuses, self.deltas[0]):
            self.reporter.roll_back("a resource could not be reached")
            return
        self.call_next()

    def call_next(self) -> None:
        self.branch_index += 1
        if self.branch_index >= len(self.plan.branches):
            self.process.later(self.plan.work, self.finish)
            return
        self.send(1)
        if self.is_hasty and self.branch_index == len(self.plan.branches) - 1:
            self.world.count("a caller commits while a call still runs")
            self.process.later(0.02 + self.plan.work, self.finish)

    def send(self, repeat: int) -> None:
        """The `repeat`-th request for one piece of remote work."""
        self.request += 1
        self.service = self.world.other_process(self.process)
        if self.service is None or repeat > MAX_REQUESTS:
            self.reporter.roll_back("the service does not answer")
            return
        request = (self.service, self.request, self.branch_index)
        self.world.network.call(self.process, WIRE, self.arrives, request, _nothing, None)
        self.process.later(RESPONSE_TIMEOUT, self.response_timed_out, self.request, repeat)

    def response_timed_out(self, request: int, repeat: int) -> None:
        if request != self.request or self.driver.core.phase is not Phase.ACTIVE:
            return
        self.world.count("a request without an answer is repeated under another branch")
        assert self.service is not None
        self.world.network.call(
            self.process, WIRE, self.undo_arrives, (self.service, request), _nothing, None
        )
        self.process.later(0.05, self.send_again, self.give_up(), repeat + 1)

    def give_up(self) -> int:
        """Abandon the request, so that a late response is dropped."""
        self.request += 1
        return self.request

    def send_again(self, request: int, repeat: int) -> None:
        if request == self.request and self.driver.core.phase is Phase.ACTIVE:
            self.send(repeat)

    def vote_arrives(self, response: tuple[int, Slot, Vote]) -> bool:
        self.process.run(self.take_vote, response)
        return True

    def take_vote(self, request: int, slot: Slot, vote: Vote) -> None:
        """Enlist exactly one response per request, and drop responses to abandoned requests."""
        if request != self.request or self.driver.core.phase is not Phase.ACTIVE:
            self.world.count("S48 an answer comes too late to be enlisted")
            return
        self.request += 1
        if vote.kind is not VoteKind.READ_ONLY:  # its session has ended with the request
            self.world.checker.enlisted(slot)
            self.driver.post(Enlisted(slot.branch, vote))
        self.call_next()

    # In the service's process.

    def arrives(self, request: tuple[Process, int, int]) -> bool:
        service, number, branch_index = request
        service.run(self.serve, (service, number, branch_index))
        return True

    def serve(self, service: Process, number: int, branch_index: int) -> None:
        """Join, work, and prepare when the request ends."""
        resource, writes, refuses = self.plan.branches[branch_index]
        target = self.world.resources[resource]
        if target.down or not service.ready or not service.has(target):
            return
        slot = open_slot(service, target, self.truth)
        slot.refuses, slot.delta = refuses, self.deltas[branch_index]
        slot.called = self
        slot.writes = writes
        self.prepared.append((service, number, slot))
        slot.session_due = self.world.network.call(
            service,
            target,
            target.prepare,
            slot,
            self.prepared_there,
            (service, number, slot),
            True,
        )

    def prepared_there(self, context: tuple[Process, int, Slot], vote: Vote | None) -> None:
        service, _, slot = context
        if vote is None:
            service.disconnect(slot)
            return
        if vote.kind is VoteKind.READ_ONLY:
            # No decision would ever reach the session, so end it with the request, as a service
            # does for a read-only branch.
            service.disconnect(slot)
        if self.plan.number % SLEEPY == 0:
            self.world.count("a called service sleeps between its PREPARE and the answer")
            service.later(self.plan.seconds * self.plan.polls[0], self.send_vote, *context, vote)
        else:
            self.send_vote(*context, vote)
        if self.plan.number % STALKED == 0:
            unsigned_order = (service, Commit(slot.full), None, False)
            self.world.at(0.01, self.order_arrives, unsigned_order)

    def send_vote(self, service: Process, number: int, slot: Slot, vote: Vote) -> None:
        self.world.network.call(
            service, WIRE, self.vote_arrives, (number, slot, vote), _nothing, None
        )

    # The second phase goes to the service that was called.

    def order(self, driver: Driver, action: Commit | Rollback) -> None:
        """Order the service to complete a branch, and wait a while for its response."""
        slot = self.world.slots[action.branch.xid.branch]
        driver.out += 1
        waiting = PendingOrder(driver, action)
        order = (slot.process, action, waiting, True)
        self.world.network.call(driver.process, WIRE, self.order_arrives, order, _nothing, None)
        driver.process.later(RESPONSE_TIMEOUT, waiting.take, None)

    def order_arrives(self, order: Order) -> bool:
        order[0].run(self.obey, order)
        return True

    def obey(
        self,
        service: Process,
        action: Commit | Rollback,
        waiting: PendingOrder | None,
        is_ours: bool,
    ) -> None:
        """In the service: apply the caller's decision, and ignore unsigned orders."""
        if not is_ours:
            self.world.count("an order of a stranger is refused")
            return
        slot = self.world.slots[action.branch.xid.branch]
        end = slot.resource.commit if isinstance(action, Commit) else slot.resource.rollback
        request = (action.branch, service.log, OTHER_PROCESS)
        self.world.network.call(
            service, slot.resource, end, request, self.obeyed, (service, waiting)
        )

    def obeyed(self, context: tuple[Process, PendingOrder], ending: BranchOutcome | None) -> None:
        service, waiting = context
        if ending is not None and waiting is not None:
            response = (waiting, ending)
            self.world.network.call(service, WIRE, self.ending_arrives, response, _nothing, None)

    def ending_arrives(self, response: tuple[PendingOrder, BranchOutcome]) -> bool:
        waiting, ending = response
        waiting.driver.process.run(waiting.take, (ending,))
        return True

    def undo_arrives(self, request: tuple[Process, int]) -> bool:
        service, number = request
        service.run(self.undo, (service, number))
        return True

    def undo(self, service: Process, number: int) -> None:
        for owner, served, slot in self.prepared:
            if owner is service and served == number and not slot.accepted:
                self.world.network.call(
                    service,
                    slot.resource,
                    slot.resource.rollback,
                    (slot.branch, service.log, OTHER_PROCESS),
                    _nothing,
                    None,
                )


class HandedClient(Client):
    """The preparer hands its votes to one coordinator, and maybe to another."""

    def __init__(self, world: World, plan: Plan) -> None:
        super().__init__(world, plan)
        self.votes: dict[str, tuple[Slot, Vote]] = {}
        self.waiting = 0
        self.handed = 0
        self.answered = False

    def start(self) -> None:
        process = self.world.some_process(self.plan.process_index)
        if process is None:
            return
        self.process = process
        transaction = self.world.draw_id(process)
        if process._is_near_horizon(transaction):
            return
        process.newest = max(process.newest, transaction)
        self.world.begun(transaction, process)
        self.truth = self.world.checker.truths[transaction]
        self.world.started(self.truth, self.plan)
        for (resource, writes, refuses), delta in zip(
            self.plan.branches, self.plan.deltas, strict=True
        ):
            self.prepare(resource, writes, refuses, delta)

    def prepare(self, resource: int, writes: bool, refuses: bool, delta: int) -> None:
        if not self.process.alive:
            return
        target = self.world.resources[resource]
        slot = open_slot(self.process, target, self.truth)
        slot.writes, slot.refuses, slot.delta = writes, refuses, delta
        self.world.checker.enlisted(slot)
        self.waiting += 1
        slot.session_due = self.world.network.call(
            self.process, target, target.prepare, slot, self.voted, slot, True
        )

    def voted(self, slot: Slot, vote: Vote | None) -> None:
        self.waiting -= 1
        if vote is None or vote.kind is VoteKind.READ_ONLY:
            self.process.disconnect(slot)
        if vote is not None:
            self.votes[slot.id] = (slot, vote)
        if self.waiting:
            return
        kinds = [vote.kind for _, vote in self.votes.values()]
        if len(kinds) < len(self.plan.branches) or VoteKind.ABORTED in kinds:
            # Never handed over and never proposed, so it cannot commit. The sweep resolves its
            # branches.
            self.world.report_outcome(self.truth, Outcome.ABORTED, False)
            return
        self.hand(CommitRequested())

    def hand(self, wish: CommitRequested | AbortRequested) -> None:
        self.handed += 1
        to = self.world.other_process(self.process)
        if to is None:
            return
        self.world.network.call(self.process, WIRE, self.hand_arrives, (to, wish), _nothing, None)
        self.process.later(0.3 + 0.5 * self.world.random(), self.hand_again)

    def hand_again(self) -> None:
        if self.answered or self.handed >= MAX_REQUESTS:
            return
        self.world.count("votes are handed to a second coordinator")
        give_up = self.world.random() < 0.3
        self.hand(AbortRequested("the client gave up") if give_up else CommitRequested())

    def answer_arrives(self, _: None) -> bool:
        self.answered = True
        return True

    # In the process that was handed the votes.

    def hand_arrives(self, request: tuple[Process, CommitRequested | AbortRequested]) -> bool:
        to, wish = request
        to.run(self.take, (to, wish))
        return True

    def take(self, to: Process, wish: CommitRequested | AbortRequested) -> None:
        transaction: TransactionId = self.truth.id
        if not to.ready or transaction in to.drivers:
            return
        driver = to.drive(transaction, self.plan.seconds, (), votes_shared=True)
        reporter = HandedOutcomeReporter(driver, self.truth, lambda: self.notify_preparer(to))
        for slot, vote in self.votes.values():
            driver.post(Enlisted(slot.branch, vote))
        to.later(self.plan.seconds, reporter.deadline)
        driver.post(wish)

    def notify_preparer(self, to: Process) -> None:
        self.world.network.call(to, WIRE, self.answer_arrives, None, _nothing, None)


class HandedOutcomeReporter(OutcomeReporter):
    """Also notifies the preparer, so that it need not contact another coordinator."""

    __slots__ = ("notify_preparer",)

    def __init__(self, driver: Any, truth: Any, notify_preparer: Callable[[], None]) -> None:
        super().__init__(driver, truth)
        self.notify_preparer = notify_preparer

    def report(self) -> None:
        super().report()
        if self.driver.outcome is not Outcome.UNKNOWN:
            self.notify_preparer()
