"""The model of the exhaustive search: its states and the rules for their transitions.

Coordinators, sweepers, the log and the branches are numbered states of the real code. Requests are
in flight between them until they arrive, in any order, or are lost. An original coordinator resends
a request without a response; a sweep abandons it. A request outlives its sender and may arrive at
any time, or never.

A response is received when its request takes effect, or is lost. That omits no behaviour. A process
that receives it late only acts late, and its later requests may be delayed anyway. Anything else
that it does before receiving it, it could have done before the effect. A crash before receiving it
equals a crash afterwards with all its later requests lost. `test_exhaustive` compares both models
on small worlds.
"""

from __future__ import annotations

from typing import Any

from syncpoint.coordinator.events import Action, Enlisted, Event, Forget, Published
from syncpoint.coordinator.log.base import CompletionRecord, KeyAttempt, Proposal
from syncpoint.coordinator.model import BranchId, Decision, Outcome, Verdict, id_floor
from syncpoint.coordinator.protocol import Phase
from tests.models.exhaustive.bounds import (
    CREATED_MS,
    IDS,
    KEY,
    OTHER_ID,
    Bounds,
    Parts,
)
from tests.models.exhaustive.machines import Cores, Logs
from tests.models.exhaustive.state import (
    ABORTED,
    ABSENT,
    CALLS,
    COMMITTED,
    DONE,
    LEFT,
    NO_SENDER,
    NOT_REPORTED,
    PREPARED,
    QUARANTINED,
    READING,
    REPORTED_ABORTED,
    REPORTED_COMMITTED,
    STATES,
    WORKING,
    YES,
    Draft,
    Message,
    State,
)
from tests.models.simulation.checkers import Violation


class World:
    """The transition rules. Raises `Violation` when an invariant breaks."""

    def __init__(self, bounds: Bounds, parts: Parts = Parts()) -> None:  # noqa: B008
        self.bounds = bounds
        self.parts = parts
        self.transactions = bounds.transactions
        self.specs = bounds.specs
        self.branches = tuple(spec.branch for spec in bounds.specs)
        self.index_by_id = {branch.id: n for n, branch in enumerate(self.branches)}
        self.cannot_prepare = next((s.branch.id for s in self.specs if not s.can_prepare), None)
        """The branch that cannot prepare. With one, the id may be published at any time."""
        self.cores = Cores()
        self.logs = Logs(parts.register, self.transactions)
        self.mails: list[Message] = []
        self.waiting: list[int] = []
        """The process that awaits each message's response; NO_SENDER for completion records."""
        self._mail_numbers: dict[Message, int] = {}
        self.originals = len(bounds.drives)

    # Initial states.

    def start(self) -> State:
        bounds = self.bounds
        register = self.logs.new(CREATED_MS)
        for resource in dict.fromkeys(branch.participant for branch in self.branches):
            register.register(resource, resource, CREATED_MS)
        if bounds.keyed:
            register.name_attempt(KEY, self.attempt(0), None)
        if bounds.claimed:
            register.propose(Proposal(OTHER_ID, Decision(Verdict.COMMIT), (KEY,)))
        initial = {"remote": ABSENT, "handed": PREPARED}
        return State(
            originals=tuple(
                CALLS if bounds.keyed and number else self.new_core(transaction)
                for number, transaction in enumerate(bounds.drives)
            ),
            sweepers=(0,) * bounds.sweepers,
            log=self.logs.number(register),
            branches=tuple(
                ABSENT if bounds.keyed and spec.transaction else initial.get(spec.kind, WORKING)
                for spec in self.specs
            ),
            mail=(),
            reported=(NOT_REPORTED,) * len(self.transactions),
            crashes=(
                *(bounds.crashes for _ in bounds.drives),
                *(bounds.sweep_crashes for _ in range(bounds.sweepers)),
            ),
            faults=bounds.faults,
            requests=0,
            enlisted_branch=-1,
            late=False,
            meddled=False,
        )

    def attempt(self, transaction: int) -> KeyAttempt:
        return KeyAttempt(IDS[transaction], 1000, self.branches[0].xid.member)

    def new_core(self, transaction: int) -> int:
        """Create a coordinator's core with its branches enlisted and nothing requested yet."""
        handed = any(spec.kind == "handed" for spec in self.specs)
        claims = (KEY,) if self.bounds.keyed or self.bounds.claimed else ()
        number = self.cores.number(
            self.parts.transaction(IDS[transaction], claims=claims, votes_shared=handed)
        )
        is_public = self.bounds.meddles and self.cannot_prepare is None
        if is_public or any(spec.kind == "remote" for spec in self.specs):
            number, _ = self.cores.step(number, Published())
        for spec, branch in zip(self.specs, self.branches, strict=True):
            if spec.transaction == transaction and spec.kind != "remote":
                vote = YES if spec.kind == "handed" else None
                one_phase, last = spec.kind == "one phase", spec.kind == "last resource"
                event = Enlisted(branch, vote, one_phase, last, spec.kind == "carrier")
                number, _ = self.cores.step(number, event)
        return number

    # Messages.

    def mail_number(self, mail: Message) -> int:
        number = self._mail_numbers.setdefault(mail, len(self.mails))
        if number == len(self.mails):
            self.mails.append(mail)
            self.waiting.append(
                NO_SENDER if isinstance(mail.what, CompletionRecord) else mail.sender
            )
        return number

    def send(self, draft: Draft, mail: Message) -> None:
        number = self.mail_number(mail)
        if number not in draft.mail or not isinstance(mail.what, CompletionRecord):
            draft.mail.append(number)  # completion records are idempotent

    def feed(self, draft: Draft, original: int, event: Event) -> None:
        """Apply an event to an original coordinator, send its requests, and record the outcome."""
        core, actions = self.cores.step(draft.originals[original], event)
        draft.originals[original] = core
        transaction = self.bounds.drives[original]
        self.send_all(draft, original, transaction, actions)
        outcome = self.cores.cores[core].outcome
        if outcome is Outcome.COMMITTED:
            self.report_outcome(draft, transaction, REPORTED_COMMITTED)
        elif outcome is Outcome.ABORTED:
            self.report_outcome(draft, transaction, REPORTED_ABORTED)
        self.rest(draft, original)

    def send_all(
        self, draft: Draft, sender: int, transaction: int, actions: tuple[Action, ...]
    ) -> None:
        for action in actions:
            what: Any = action
            if isinstance(action, Forget):
                what = CompletionRecord(IDS[transaction], action.branch)
            self.send(draft, Message(sender, transaction, what))

    def waits(self, draft: Draft, sender: int) -> bool:
        """Return True if it has an outstanding request other than a completion record."""
        waiting = self.waiting
        return any(waiting[number] == sender for number in draft.mail)

    def rest(self, draft: Draft, original: int) -> None:
        """Drop a driver that has nothing left to do, as the engine does."""
        phase = self.cores.cores[draft.originals[original]].phase
        if phase in (Phase.ENDED, Phase.UNKNOWN) and not self.waits(draft, original):
            draft.originals[original] = DONE

    # Invariants that apply to every process.

    def report_outcome(self, draft: Draft, transaction: int, reported: int) -> None:
        """Record the outcome reported to the client and check it (invariant I4)."""
        before = draft.reported[transaction]
        if before == reported:
            return
        if before != NOT_REPORTED:
            raise Violation("I4", f"transaction {transaction + 1} is told two outcomes")
        draft.reported[transaction] = reported
        states = self.writers(draft, transaction)
        status = self.logs.views[draft.log].statuses[transaction]
        if reported == REPORTED_ABORTED and (COMMITTED in states or status == "commit"):
            raise Violation("I4", "told aborted, but the commit stands")
        if reported == REPORTED_COMMITTED and status != "commit":
            alone = all(spec.kind == "one phase" for spec in self.specs)
            if any(state not in (COMMITTED, LEFT, READING) for state in states):
                raise Violation("I4", f"told committed, but {status} and {states}")
            if not alone and status == "abort":
                raise Violation("I4", "told committed, but an abort stands")

    def writers(self, draft: Draft, transaction: int) -> list[int]:
        """Return the states of the branches that the client's transaction depends on."""
        return [
            state
            for number, state in enumerate(draft.branches)
            if self.specs[number].transaction == transaction and self.accepted(draft, number)
        ]

    def accepted(self, draft: Draft, index: int) -> bool:
        """Return True if the client's coordinator has enlisted this branch."""
        if self.specs[index].kind != "remote":
            return True
        return draft.enlisted_branch == index

    def change_log(self, draft: Draft, name: Any, operation: Any) -> Any:
        """Apply one atomic log operation and check the log's invariants."""
        before = draft.log
        draft.log, result = self.logs.step(before, name, operation)
        if draft.log != before:
            self._check_log(draft, before)
        return result

    def _check_log(self, draft: Draft, before: int) -> None:
        old, new = self.logs.views[before], self.logs.views[draft.log]
        for transaction, (was, now) in enumerate(zip(old.statuses, new.statuses, strict=True)):
            former, record = old.records[transaction], new.records[transaction]
            if former is not None and record is None:
                self._check_deletion(draft, transaction, old, new)
            if former is not None and record is not None and former.decision != record.decision:
                raise Violation("I3", f"{former.decision.verdict}, then {record.decision.verdict}")
            if was != now and was == "forgotten":
                raise Violation("I9", f"{now} was recorded although the id was forgotten")
            if was != now and was in ("commit", "abort") and now != "forgotten":
                raise Violation("I11", f"the status was {was}, now it is {now}")
            if former is None and record is not None:
                self._check_decision(draft, transaction)
            if was != now:
                self._check_reported(draft, transaction, now)

    def _check_deletion(self, draft: Draft, transaction: int, old: Any, new: Any) -> None:
        if new.statuses[transaction] != "forgotten":
            raise Violation("I9", "a record was deleted above the horizon")
        if old.statuses[transaction] == "undecided":
            raise Violation("I9", "a delegation was deleted before it was answered")
        if old.statuses[transaction] == "commit":
            for branch in old.named[transaction]:
                index = self.index_by_id[BranchId(branch)]
                if draft.branches[index] != COMMITTED:
                    what = f"{self.specs[index].name} is {STATES[draft.branches[index]]}"
                    raise Violation("I9", f"a commit was deleted while {what}")

    def _check_decision(self, draft: Draft, transaction: int) -> None:
        record = self.logs.views[draft.log].records[transaction]
        assert record is not None
        if record.decision.verdict is Verdict.ABORT:
            if COMMITTED in self.writers(draft, transaction):
                raise Violation("I1", "an abort was recorded, but a branch has committed")
            return
        named = {branch.id for branch in record.decision.named}
        for number, state in enumerate(draft.branches):
            spec = self.specs[number]
            if spec.transaction != transaction or not self.accepted(draft, number):
                continue
            if spec.kind == "last resource" or state in (READING, LEFT):
                continue
            if spec.kind == "carrier" and state == COMMITTED:  # with this very decision
                continue
            if state not in (PREPARED, QUARANTINED) or self.branches[number].id not in named:
                raise Violation("I2", f"a commit was recorded, but {spec.name} is {STATES[state]}")
        if self.bounds.keyed and all(s == "commit" for s in self.logs.views[draft.log].statuses):
            raise Violation("keys", "both attempts under one key are recorded as committed")

    def _check_reported(self, draft: Draft, transaction: int, now: str) -> None:
        reported = draft.reported[transaction]
        if reported == REPORTED_ABORTED and now == "commit":
            raise Violation("I4", "told aborted, and then a commit was recorded")
        if reported == REPORTED_COMMITTED and now == "abort":
            raise Violation("I4", "told committed, and then an abort was recorded")

    def end(self, draft: Draft, index: int, state: int, *, alone: bool = False) -> None:
        """Complete a branch, in one phase if `alone`, and check the invariants."""
        draft.branches[index] = state
        transaction, name = self.specs[index].transaction, self.specs[index].name
        states = self.writers(draft, transaction)
        reported = draft.reported[transaction]
        if state == ABORTED:
            if not self.accepted(draft, index):
                return
            if COMMITTED in states:
                raise Violation("I1", f"{name} aborts, but another branch has committed")
            if reported == REPORTED_COMMITTED:
                raise Violation("I4", f"{name} aborts, but committed was told")
            return
        if not alone:
            self.check_commit(draft, index)
        elif self.logs.views[draft.log].records[transaction] is not None:
            raise Violation("I5", f"{name} commits in one phase beside a record")
        if not self.accepted(draft, index):
            raise Violation("I1", f"{name} commits, but no client's transaction rests on it")
        if ABORTED in states:
            raise Violation("I1", f"{name} commits, but another branch has aborted")
        if reported == REPORTED_ABORTED:
            raise Violation("I4", f"{name} commits, but aborted was told")
        if self.bounds.keyed and list(draft.branches).count(COMMITTED) > 1:
            raise Violation("keys", "both attempts under one key have committed")

    def check_commit(self, draft: Draft, index: int) -> None:
        """Check I5: the decision is recorded before a branch commits."""
        transaction, kind = self.specs[index].transaction, self.specs[index].kind
        view, name = self.logs.views[draft.log], self.specs[index].name
        record = view.records[transaction]
        if kind == "last resource":
            if record is None or record.decision.last_resource is None:
                raise Violation("I5", f"{name} commits, but no delegation stands")
        elif view.statuses[transaction] != "commit":
            raise Violation("I5", f"{name} commits, but the log says {view.statuses[transaction]}")

    def leave(self, draft: Draft, index: int, *, commits: bool) -> None:
        """Complete a read-only branch. On commit it sends its notifications."""
        draft.branches[index] = LEFT
        transaction, name = self.specs[index].transaction, self.specs[index].name
        status = self.logs.views[draft.log].statuses[transaction]
        if not commits or status in ("commit", "forgotten"):
            return
        if status == "abort":
            raise Violation("I1", f"{name} sends what it had to say, but the transaction aborted")
        states = self.writers(draft, transaction)
        # `end` has checked that a branch committed without a record did so in one phase.
        if COMMITTED not in states and any(state not in (READING, LEFT) for state in states):
            raise Violation("I5", f"{name} sends what it had to say before the decision")

    def horizon_above(self, transaction: int) -> Any:
        return id_floor(int(IDS[transaction][:8] + IDS[transaction][9:13], 16) + 1)
