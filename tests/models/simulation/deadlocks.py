"""Two transactions that lock the same two rows in opposite order, in two resources.

Neither resource can detect the deadlock, so only a deadline resolves it.
"""

from __future__ import annotations

from random import Random
from typing import TYPE_CHECKING

from syncpoint.coordinator.model import Outcome
from syncpoint.coordinator.protocol import Phase
from tests.models.simulation.checkers import PREPARED, WORKING
from tests.models.simulation.clients import Client, Plan
from tests.models.simulation.resources import Resource, Slot

if TYPE_CHECKING:
    from tests.models.simulation.world import World

PAIRS = 2
POLL_INTERVAL = 0.04


def pairs(world: World, draw: Random) -> list[Client]:
    """The clients of a world with deadlocks, numbered after all others."""
    clients: list[Client] = []
    first = world.options.transactions
    for pair in range(PAIRS):
        rows: dict[str, Slot] = {}
        start = world.options.safety * 0.7 * draw.random()
        both: list[DeadlockingClient] = []
        for order in (0, 1):
            plan = Plan(first + 2 * pair + order, draw, world.options)
            plan.shape, plan.error, plan.meddle_at = "crossed", False, -1.0
            plan.start, plan.seconds = start + 0.02 * order, 0.6 + 0.5 * draw.random()
            plan.branches = [(order, True, False), (1 - order, True, False)]
            both.append(DeadlockingClient(world, plan, rows, both))
        clients += both
    return clients


class DeadlockingClient(Client):
    """Locks a row in one resource, works for a while, and then wants the row in the other."""

    def __init__(
        self, world: World, plan: Plan, rows: dict[str, Slot], both: list[DeadlockingClient]
    ) -> None:
        super().__init__(world, plan)
        self.rows = rows
        self.both = both
        self.waits = self.deadlocked = False

    def work(self) -> None:
        self.process.later(self.plan.seconds, self.reporter.deadline)
        self.lock(0)

    def lock(self, branch_index: int) -> None:
        resource, writes, refuses = self.plan.branches[branch_index]
        target = self.world.resources[resource]
        if not self.enlist(target, writes, refuses, self.plan.deltas[branch_index]):
            self.reporter.roll_back("a resource could not be reached")
            return
        self.wait(branch_index, target, self.truth.slots[-1])

    def wait(self, branch_index: int, target: Resource, slot: Slot) -> None:
        """Wait until the row is free or the transaction is over."""
        if self.driver.core.phase is not Phase.ACTIVE:
            if self.deadlocked and self.driver.outcome is Outcome.ABORTED:
                self.world.count("S34 a deadlock across two resources is ended by a deadline")
            return
        holder = self.rows.get(target.name)
        if holder is not None and holder.state in (WORKING, PREPARED):
            self.waits = True
            self.deadlocked = self.deadlocked or all(client.waits for client in self.both)
            self.process.later(POLL_INTERVAL, self.wait, branch_index, target, slot)
            return
        self.waits = False
        self.rows[target.name] = slot
        if branch_index == 0:
            self.process.later(0.05, self.lock, 1)
            return
        if any(client.deadlocked and client is not self for client in self.both):
            self.world.count("S34 of two in a deadlock one goes on")
        self.process.later(0.01, self.finish)
