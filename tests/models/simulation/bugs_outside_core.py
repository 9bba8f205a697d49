"""Planted bugs outside the core: in drivers, sweeps, resources, callers and services."""

from __future__ import annotations

from typing import Any

from syncpoint.coordinator.engine.recovery.rules import InDoubtTracker, RecoveryCase
from syncpoint.coordinator.events import (
    Commit,
    Decide,
    Decided,
    Enlisted,
    ProposalRejected,
    ResourceDecided,
)
from syncpoint.coordinator.log.base import KeyAttempt, KeyState, ProposalResult
from syncpoint.coordinator.log.state import LogState
from syncpoint.coordinator.model import (
    ABORT,
    FINISHED,
    Branch,
    Claim,
    Outcome,
    TransactionId,
    Verdict,
    Vote,
)
from syncpoint.coordinator.protocol import Phase
from tests.models.simulation.checkers import WORKING
from tests.models.simulation.clients import OutcomeReporter
from tests.models.simulation.drivers import Driver
from tests.models.simulation.faults import RETENTION
from tests.models.simulation.keys import Caller
from tests.models.simulation.logserver import LogServer
from tests.models.simulation.resources import DOUBT, Resource, Slot
from tests.models.simulation.services import RemoteClient
from tests.models.simulation.sweeper import Sweeper


class ErrorIsAbort(Driver):
    __slots__ = ()

    def _decided(self, action: Decide, result: ProposalResult | None) -> None:
        if result is not None:
            super()._decided(action, result)
            return
        self.out -= 1
        self.post(Decided(ABORT))


class ComparesBefore(Driver):
    """Checks against a stale horizon, then writes unconditionally."""

    __slots__ = ()

    def decide(self, action: Decide) -> None:
        stored = self.process.log.register.read(self.core.id).record
        if stored is None and self.core.id < self.process.horizon:
            self.refused_at = self.process.world.now
            self.post(ProposalRejected())
            return
        super().decide(action)


class AbsentIsAbort(Sweeper):
    def _drive(self, case: RecoveryCase) -> None:
        if case.record is not None or case.transaction in self.process.drivers:
            super()._drive(case)
            return
        driver = self.process.recover(case)
        driver.core.phase = Phase.ABORT_PROPOSED
        driver.watcher = lambda: self._look(driver, case)
        driver.post(Decided(ABORT))


class PresumesAbort(AbsentIsAbort):
    def _drive(self, case: RecoveryCase) -> None:
        super()._drive(
            RecoveryCase(case.transaction, case.branches, None) if case.branches else case
        )

    def _judge(self) -> None:
        self.watch = EverythingIsDue(0.0)
        super()._judge()


class EverythingIsDue(InDoubtTracker):
    def _is_due(self, *_: Any) -> bool:
        return True


class HeartbeatMeansLive(InDoubtTracker):
    def _is_live(self, *_: Any) -> bool:
        return True


class NeverSweeps(Sweeper):
    def start(self) -> None:
        """Never start a sweep."""


class QuarantinesUnseen(Sweeper):
    def _seen_again(self, context: Any, found: list[Branch] | None) -> None:
        super()._seen_again(context, [context[1][0]])


class IgnoresRejection(Sweeper):
    def _look_again(self, driver: Driver, branches: list[Branch]) -> None:
        self._case_done()


class ParksWholly(Sweeper):
    def _in_sight(self, seen: list[Branch]) -> set[TransactionId]:
        return set()


class CountsQuarantined(Sweeper):
    def _unquarantined(self, branches: list[Branch]) -> list[Branch]:
        return branches


class ListsAllLogs(Resource):
    def recover(self, log: LogServer) -> list[Branch]:
        return [slot.full for slot in self.prepared.values()]


class UnknownIsDone(Resource):
    def rollback(self, request: tuple[Branch, LogServer, str]) -> Any:
        slot = self.slots[request[0].xid.branch]
        if slot.state == WORKING and request[2] is DOUBT:
            return FINISHED
        return super().rollback(request)


class ReportsEarly(OutcomeReporter):
    __slots__ = ()

    def look(self) -> None:
        core = self.driver.core
        if not self.has_reported and core.phase is Phase.COMMIT_PROPOSED:
            self.has_reported = True
            self.world.report_outcome(self.truth, Outcome.COMMITTED, False)
            return
        super().look()


class ReportsUnknownAsAborted(OutcomeReporter):
    __slots__ = ()

    def report(self) -> None:
        outcome = self.driver.outcome
        self.has_reported = True
        self.driver.watcher = None
        reported = Outcome.ABORTED if outcome is Outcome.UNKNOWN else outcome
        self.world.report_outcome(self.truth, reported, bool(self.driver.core.heuristic))


class MovesByLease(Caller):
    def settle(self, former: TransactionId) -> None:
        self.expected = former
        self.attempt(former)


class CallsLate(Caller):
    """Later callers arrive after the record is purged. Not a bug by itself."""

    def start(self) -> None:
        if self.number and self.plan.number % 2 and not self.waited:
            self.waited = True
            self.world.quiet_at = max(self.world.quiet_at, self.world.now + 4.0 * RETENTION)
            self.world.at(2.5 * RETENTION, super().start)
            return
        super().start()


class RerunsWhenRejected(CallsLate):
    def _claim_read(self, _: None, state: KeyState) -> None:
        self.attempt(self.expected)


class NamesUnderHeldKeys(LogState):
    def name_attempt(
        self, claim: Claim, attempt: KeyAttempt, expected: TransactionId | None
    ) -> KeyState:
        stored = self._attempts.get(claim)
        if stored is not None and stored.transaction == expected:
            self._attempts[claim] = attempt
        return KeyState(attempt=self._attempts.setdefault(claim, attempt))


class NamesBlindly(LogState):
    def name_attempt(
        self, claim: Claim, attempt: KeyAttempt, expected: TransactionId | None
    ) -> KeyState:
        if claim not in self._claims:
            self._attempts[claim] = attempt
        return self.read_key(claim)


class EnlistsBoth(RemoteClient):
    def take_vote(self, request: int, slot: Slot, vote: Vote) -> None:
        if self.driver.core.phase is not Phase.ACTIVE or slot.accepted:
            return
        self.world.checker.enlisted(slot)
        self.driver.post(Enlisted(slot.branch, vote))
        if request == self.request:
            self.request += 1
            self.call_next()


class CommitsTheWholeTransaction(RemoteClient):
    """Commits all of the transaction's prepared branches, not only those in the record."""

    def obey(self, service: Any, action: Any, waiting: Any, is_ours: bool) -> None:
        super().obey(service, action, waiting, is_ours)
        if is_ours and isinstance(action, Commit):
            for _, _, slot in self.prepared:
                super().obey(service, Commit(slot.full), None, is_ours)


class OrdersBeforeTheRecord(RemoteClient):
    """Orders the services to commit concurrently with the proposal, to save a round trip."""

    def finish(self) -> None:
        super().finish()
        if self.driver.core.phase in (Phase.PREPARING, Phase.COMMIT_PROPOSED):
            for branch in self.driver.core.branches:
                slot = self.world.slots[branch.id]
                if slot.called is not None:
                    self.order_arrives((slot.process, Commit(slot.full), None, True))


class TrustsUnsignedOrders(RemoteClient):
    def obey(self, service: Any, action: Any, waiting: Any, is_ours: bool) -> None:
        super().obey(service, action, waiting, True)


class EnlistsAbandoned(RemoteClient):
    """Keeps waiting for the response to a request that it has already rolled back."""

    def give_up(self) -> int:
        return self.request


__all__ = ["ResourceDecided", "Verdict"]
