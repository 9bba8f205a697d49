"""Idempotency keys: several callers under one key, each at any coordinator.

A key points to its current attempt, written before that attempt prepares. The next attempt starts,
by compare-and-set, only after the previous one's abort is recorded. The claim that a commit takes
in the log outlives its record.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import TYPE_CHECKING, Any

from syncpoint.coordinator.log.base import (
    BelowHorizon,
    ClaimHeld,
    KeyAttempt,
    KeyState,
    Proposal,
    ProposalResult,
)
from syncpoint.coordinator.model import ABORT, Claim, Outcome, TransactionId, Verdict
from syncpoint.coordinator.protocol import Phase
from tests.models.simulation.clients import Client, Plan
from tests.models.simulation.drivers import Driver
from tests.models.simulation.processes import Process

if TYPE_CHECKING:
    from tests.models.simulation.world import World


class KeyedClient(Client):
    """The callers of one key: the first at the plan's start, the others later."""

    def start(self) -> None:
        key = f"key {self.plan.number}"
        for number, (process_index, after) in enumerate(self.plan.calls):
            caller = self.world.parts.caller(self.world, self.plan, key, process_index, number)
            self.world.at(after if number else 0.0, caller.start)
            ends = self.world.now + after + 3 * self.plan.seconds
            self.world.quiet_at = max(self.world.quiet_at, ends)


class Caller(Client):
    """One call under a key."""

    def __init__(self, world: World, plan: Plan, key: str, process_index: int, number: int) -> None:
        super().__init__(world, plan)
        self.key = key
        self.claim = Claim("key", key)
        self.process_index = process_index
        self.number = number
        self.expected: TransactionId | None = None
        self.waited = False

    def start(self) -> None:
        process = self.world.key_process(self.plan.process_index, self.process_index)
        if process is None:
            return
        self.process = process
        self.read_name()

    def ask(
        self, operation: Callable[[Any], Any], request: Any, done: Callable[[Any, Any], None]
    ) -> None:
        """Send a request to the log, retrying until it responds."""
        self.world.network.call(
            self.process,
            self.process.log,
            operation,
            request,
            self._answered,
            (operation, request, done),
        )

    def _answered(self, context: tuple[Any, Any, Any], response: Any) -> None:
        operation, request, done = context
        if response is None:
            self.process.later(0.1, self.ask, operation, request, done)
            return
        done(None, response)

    # Finding the key's holder.

    def read_name(self) -> None:
        self.ask(self.process.log.read_key, self.claim, self._name_read)

    def _name_read(self, _: None, state: KeyState) -> None:
        if state.attempt is None:
            self.attempt(None)
            return
        self.world.count("S44 a key is called again")
        if not self.waited:
            self.waited = True  # within the owner's deadline a second caller waits
            self.process.later(self.plan.seconds * self.world.random(), self.read_name)
            return
        self.settle(state.attempt.transaction)

    def settle(self, former: TransactionId) -> None:
        """Get the previous attempt's outcome recorded, and follow the stored decision."""
        self.expected = former
        self.ask(self.process.log.propose, Proposal(former, ABORT), self._settled)

    def _settled(self, _: None, response: ProposalResult) -> None:
        if isinstance(response, BelowHorizon):
            self.world.count("a key's former attempt is below the horizon")
            self.ask(self.process.log.read_key, self.claim, self._claim_read)
            return
        assert not isinstance(response, ClaimHeld)
        if response.record.decision.verdict is Verdict.ABORT:
            self.world.count("a key's next attempt begins after a recorded abort")
            self.attempt(self.expected)
        else:
            self.already_committed(response.record.transaction)

    def _claim_read(self, _: None, state: KeyState) -> None:
        if state.holder is None:
            self.attempt(self.expected)
        else:
            self.already_committed(state.holder)

    def already_committed(self, holder: TransactionId) -> None:
        self.world.count("a caller learns that its key has committed")
        truth = self.world.checker.truths[holder]
        self.world.checker.outcome_reported(truth, Outcome.COMMITTED)

    # This caller's own attempt.

    def attempt(self, former: TransactionId | None) -> None:
        driver = self.begin(self.process)
        if driver is None:
            return
        self.driver = driver
        self.truth = self.world.checker.truths[driver.core.id]
        self.reporter = self.world.parts.teller(driver, self.truth)
        self.world.started(self.truth, self.plan)
        self.process.later(self.plan.seconds, self.reporter.deadline)
        self.name = KeyAttempt(driver.core.id, int(self.plan.seconds * 1000), self.process.member)
        self.ask(self.process.log.name_attempt, (self.claim, self.name, former), self._named)

    def begin(self, process: Process) -> Driver | None:
        return process.begin(self.plan.seconds, (self.claim,))

    def _named(self, _: None, state: KeyState) -> None:
        if self.driver.core.phase is not Phase.ACTIVE:
            return
        if state.holder is not None or state.attempt != self.name:
            self.world.count("two callers race for a key")
            self.reporter.roll_back("another attempt holds the key")
            return
        self.world.checker.attempt_begins(self.key, self.truth)
        if self.enlist_all():
            self.process.later(self.plan.work, self.finish)
        else:
            self.reporter.roll_back("a resource could not be reached")
