"""All transitions of a state: client requests, deliveries, sweeps, crashes, losses and time."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any

from syncpoint.coordinator.events import (
    AbortRequested,
    Commit,
    CommitRequested,
    Decide,
    Event,
    Finished,
    Prepare,
    Published,
    Rollback,
)
from syncpoint.coordinator.log.base import CompletionRecord
from syncpoint.coordinator.model import ABORT, TransactionId
from syncpoint.coordinator.protocol import Phase
from tests.models.exhaustive.bounds import (
    IDS,
)
from tests.models.exhaustive.delivery import ON_SESSION
from tests.models.exhaustive.recovery import IDLE, Label, Sweeping
from tests.models.exhaustive.state import (
    ABORTED,
    ABSENT,
    CALLS,
    COMMITTED,
    CUT,
    DONE,
    GONE,
    LEFT,
    NO_SENDER,
    QUARANTINED,
    READING,
    STATES,
    WORKING,
    Draft,
    Message,
    Name,
    ReadKey,
    Serve,
    Settle,
    Slow,
    State,
)

BODY_RAISED = AbortRequested("the body raised")
DEADLINE = AbortRequested("the deadline passed", True)
_IN_PROGRESS = (Phase.PREPARING, Phase.COMMIT_PROPOSED, Phase.DELEGATED, Phase.ANSWERED)
_FINAL = (COMMITTED, ABORTED, LEFT)
_ENDED = (COMMITTED, ABORTED, LEFT, QUARANTINED, ABSENT)

Moves = Iterator[tuple[Label, bool, State]]
"""A transition's label, whether it is a fault, and the next state."""


class SearchWorld(Sweeping):
    """The whole world of a search."""

    # All transitions.

    def moves(self, state: State) -> Moves:
        for label, fault, draft in self._moves(state):
            self.tidy(draft)
            yield label, fault, draft.frozen()

    def tidy(self, draft: Draft) -> None:
        """Immediately finish requests that can no longer change anything, whenever they arrive.

        These are requests to a completed branch; abandoned proposals once a record exists or the
        horizon has passed; and completion records that are already stored or whose record was
        purged.
        """
        view = self.logs.views[draft.log]
        again = True
        while again:
            again = False
            for number in draft.mail:
                mail = self.mails[number]
                if isinstance(mail.what, Commit | Rollback):
                    again = self._has_ended(draft, number, mail)
                elif isinstance(mail.what, CompletionRecord):
                    record = view.records[mail.transaction]
                    again = (
                        mail.what.branch in record.ended if record else self._is_closed(draft, mail)
                    )
                    if again:
                        draft.mail.remove(number)
                elif mail.sender == NO_SENDER and isinstance(mail.what, Decide):
                    again = self._is_closed(draft, mail)
                    if again:
                        draft.mail.remove(number)
                if again:
                    break

    def _is_closed(self, draft: Draft, mail: Message) -> bool:
        """Return True if nothing can be recorded under this id any more."""
        view = self.logs.views[draft.log]
        forgotten = view.statuses[mail.transaction] == "forgotten"
        return forgotten or view.records[mail.transaction] is not None

    def _has_ended(self, draft: Draft, number: int, mail: Message) -> bool:
        if draft.branches[self.branch_index(draft, mail.what.branch)] not in _FINAL:
            return False
        if isinstance(mail.what, Rollback) or mail.what.branch.token:
            draft.mail.remove(number)
            if mail.sender != NO_SENDER:
                self.handle_response(draft, mail, Finished(mail.what.branch.id))
            return True
        return False

    def _moves(self, state: State) -> Iterator[tuple[Label, bool, Draft]]:
        for number in dict.fromkeys(state.mail):
            self.note("arrives", number)
            abandoned = self.mails[number].sender == NO_SENDER  # termination must not depend on it
            for response_lost, draft in self.arrives(state, number):
                kind = "answer is lost" if response_lost else "arrives"
                yield (kind, number), response_lost or abandoned, draft
            if state.faults and self.mails[number].sender != NO_SENDER:
                yield from self._losses(state, number)
        for original, core in enumerate(state.originals):
            if core >= 0 or core == CALLS:
                yield from self._original_moves(state, original, core)
        for sweeper in range(len(state.sweepers)):
            yield from self._sweeper_moves(state, sweeper)
        yield from self._surroundings(state)

    def _losses(self, state: State, number: int) -> Iterator[tuple[Label, bool, Draft]]:
        for kind, becomes in (("is lost", self.lost), ("is doubled", self.doubled)):
            label = self.note(kind, number)
            draft = becomes(state, number)
            if draft is not None:
                draft.faults -= 1
                yield label, True, draft

    # Original coordinators.

    def _original_moves(
        self, state: State, original: int, core: int
    ) -> Iterator[tuple[Label, bool, Draft]]:
        if core == CALLS:
            if not any(self.mails[number].sender == original for number in state.mail):
                draft = Draft(state)
                self.send(draft, Message(original, self.bounds.drives[original], Settle(IDS[0])))
                yield self.note("calls", original), False, draft
        else:
            for event in self._wishes(state, original, core):
                label = self.note("event", original, type(event).__name__)
                draft = Draft(state)
                self.feed(draft, original, event)
                if draft.originals[original] != core:
                    yield label, False, draft
            if self.cores.cores[core].phase is Phase.ACTIVE and self._may_call(state):
                draft = Draft(state)
                draft.requests += 1
                self.send(
                    draft, Message(original, self.bounds.drives[original], Serve(draft.requests))
                )
                yield self.note("calls a service", original), False, draft
        if state.crashes[original]:
            yield self.note("crashes", original), True, self._crash(state, original)

    def _wishes(self, state: State, original: int, core: int) -> Iterator[Event]:
        phase = self.cores.cores[core].phase
        if self.cannot_prepare and phase in (Phase.ACTIVE, Phase.PREPARING):
            yield Published()
        if phase is Phase.ACTIVE:
            remote = any(spec.kind == "remote" for spec in self.specs)
            if not remote or state.enlisted_branch >= 0:
                yield CommitRequested(cannot_prepare=self.cannot_prepare)
            yield BODY_RAISED
        elif phase in _IN_PROGRESS:
            yield DEADLINE

    def _may_call(self, state: State) -> bool:
        remote = sum(spec.kind == "remote" for spec in self.specs)
        return state.enlisted_branch < 0 and state.requests < remote

    def _crash(self, state: State, sender: int) -> Draft:
        """Crash a process: its requests are abandoned and its sessions end."""
        draft = Draft(state)
        draft.crashes = list(draft.crashes)
        draft.crashes[sender] -= 1
        draft.mail = []
        for number in state.mail:
            mail = self.mails[number]
            if mail.sender != sender:
                draft.mail.append(number)
            elif not isinstance(mail.what, Slow | Serve | Settle | Name | ReadKey):
                self.send(draft, mail._replace(sender=NO_SENDER))
        if sender >= self.originals:
            draft.sweepers[sender - self.originals] = 0
            return draft
        draft.originals[sender] = GONE
        for index, at in enumerate(draft.branches):
            if self.is_own(sender, index):
                draft.branches[index] = {WORKING: CUT, READING: LEFT}.get(at, at)
        return draft

    def _sweeper_moves(self, state: State, sweeper: int) -> Iterator[tuple[Label, bool, Draft]]:
        stage = self.stages[state.sweepers[sweeper]]
        sender = self.originals + sweeper
        busy = stage is not IDLE or any(self.mails[n].sender == sender for n in state.mail)
        if state.crashes[sender] and busy:
            yield self.note("crashes", sender), True, self._crash(state, sender)
        if stage.kind != "drive" and not (
            stage is IDLE and busy
        ):  # its completion records are written first
            for following, what, draft in self.sweep_steps(state, stage, sender):
                draft.sweepers[sweeper] = self.stage_number(following)
                yield ("sweeps", sweeper, what), False, draft

    # Other events.

    def _surroundings(self, state: State) -> Iterator[tuple[Label, bool, Draft]]:
        for index, at in enumerate(state.branches):
            if at == CUT or (at == WORKING and self._expires(state, index)):
                yield self.note("is cut off", index), False, self._cut_off(state, index)
        if self.bounds.rules:
            if not state.late and not self._delays(state):
                draft = Draft(state)
                draft.late = True
                yield self.note("time passes"), False, draft
            yield from self.forgets(state)
        else:
            for to in self.horizons:
                yield from self.forgets(state, to)
        if self.bounds.meddles and not state.meddled and self._is_id_known(state):
            draft = Draft(state)
            draft.meddled = True
            self.send(draft, Message(NO_SENDER, 0, Decide(ABORT)))
            yield self.note("somebody asks for an abort by id"), True, draft

    def _is_id_known(self, state: State) -> bool:
        """Return True if a third party may know the id."""
        core = state.originals[0]
        return self.cannot_prepare is None or (core >= 0 and not self.cores.cores[core].private)

    def forgets(
        self, state: State, to: TransactionId | None = None
    ) -> Iterator[tuple[Label, bool, Draft]]:
        """Raise the horizon to `to` and purge all eligible records below it.

        The horizon is unobservable while a record exists, so both are one step.
        """
        label = self.note("the log forgets", "" if to is None else f"below {to[:13]}")
        draft = Draft(state)
        if to is not None:
            self.change_log(draft, ("raise", to), lambda log: log.raise_horizon(to))
        self.change_log(draft, "forget", lambda log: log.forget(1000))
        if draft.log != state.log:
            yield label, False, draft

    def _expires(self, state: State, index: int) -> bool:
        """Return True if a last resource may time out a branch that no coordinator drives."""
        waits = any(core >= 0 for core in state.originals)
        return self.specs[index].kind == "last resource" and not waits

    def _cut_off(self, state: State, index: int) -> Draft:
        """Let the server notice a lost session. Work not done by then is never done."""
        draft = Draft(state)
        branch = self.branches[index].id
        for number in state.mail:
            mail = self.mails[number]
            if isinstance(mail.what, ON_SESSION) and mail.what.branch.id == branch:
                draft.mail.remove(number)
        self.end(draft, index, ABORTED)
        return draft

    def _delays(self, state: State) -> bool:
        """Return True if an operation shorter than the retention is in progress."""
        for core in state.originals:
            phase = self.cores.cores[core].phase if core >= 0 else None
            if core == CALLS or phase in (Phase.ACTIVE, Phase.PREPARING):
                return True
        return any(isinstance(self.mails[n].what, Prepare | Serve) for n in state.mail)

    # Final states and trace output.

    def is_end(self, state: State) -> bool:
        """Return True if everything has completed and the log has purged it."""
        return (
            all(self.mails[number].sender == NO_SENDER for number in state.mail)
            and not any(state.sweepers)
            and all(core in (GONE, DONE) for core in state.originals)
            and all(at in _ENDED for at in state.branches)
            and all(status == "forgotten" for status in self.logs.views[state.log].statuses)
        )

    def _format_sender(self, sender: int) -> str:
        if sender == NO_SENDER:
            return "somebody who waits no more"
        if sender < self.originals:
            return f"coordinator {sender + 1}"
        return f"sweep {sender - self.originals + 1}"

    def format_label(self, label: Label) -> str:
        kind, *rest = label
        if kind in ("arrives", "answer is lost", "is lost", "is doubled", "is never delivered"):
            mail = self.mails[rest[0]]
            how = "arrives, its answer is lost" if kind == "answer is lost" else kind
            return f"{self._format_sender(mail.sender)}: {_brief(mail.what)} {how}"
        if kind == "is cut off":
            return f"the session of {self.specs[rest[0]].name} is cut off"
        if kind == "event":
            return f"{self._format_sender(rest[0])}: {rest[1]}"
        if kind == "sweeps":
            return f"{self._format_sender(self.originals + rest[0])} {rest[1]}"
        if kind in ("crashes", "calls", "calls a service"):
            return f"{self._format_sender(rest[0])} {kind}"
        return " ".join(str(part) for part in label)

    def describe(self, state: State) -> list[str]:
        lines = [
            f"  {p.name}: {STATES[at]}" for p, at in zip(self.specs, state.branches, strict=True)
        ]
        view = self.logs.views[state.log]
        lines.append(f"  the log: {', '.join(view.statuses)}")
        lines += [f"  under way: {self.format_label(('arrives', n))}" for n in state.mail]
        return lines


def _brief(what: Any) -> str:
    from tests.unit.protocol.values import describe, describe_event

    if isinstance(what, CompletionRecord):
        return f"mark {bytes.fromhex(what.branch).lstrip(bytes(1)).decode()}"
    for words in (lambda: describe(what, {}), lambda: describe_event(what)):
        try:
            text = words()
        except Exception:
            continue
        if text:
            return text
    return repr(what)
