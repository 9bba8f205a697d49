"""The command language of the transcripts in `testdata/sagas`, and their runner.

As in `tests.unit.protocol.script`, a command follows `>`, the response is indented below it, and
other lines are prose. The word before `>` names the actor. Each owner has its own state machine,
and all share one journal, to which the operator `ada` also writes.

    open [SECONDS]                  load the saga from its journal; SECONDS is its timeout
    asks STEP[/KIND...] ...         an activation; no STEP if the function only waits. KIND:
                                    barrier transactional compensatable pivot retriable harmless
                                    parks-after-2 twice
    sleeps NAME SECONDS             also an activation, as are the next four
    awaits NAME EVENT
    abandons NAME ...
    returns VALUE
    raises ERROR
    writes                          the append succeeds, but its response is lost
    entry-recorded                  the append succeeds, or the conflicting entry is read
    finds                           read the next entry, with no append in progress
    call-completed [undo] STEP returns VALUE | raises ERROR [outage|final] | declares ERROR
    call-completed [undo] STEP stops
    call-deferred [undo] STEP
    closed [undo] STEP VALUE|never
    child STEP ID starts | starts with step | ends
    due NAME
    gone
    cancel REASON | resume REASON | skip STEP REASON      by an operator
    send EVENT KEY VALUE                                  by any client
"""

from __future__ import annotations

import re

from syncpoint.coordinator.errors import ProtocolError
from syncpoint.coordinator.model import MemberId, RunId, TransactionId
from syncpoint.saga.core.events import (
    AbandonCommand,
    ActivationCompleted,
    AppendEntry,
    CallCompleted,
    CallDeferred,
    ChildReported,
    EntryRecorded,
    EventCommand,
    FunctionOutcome,
    FunctionRaised,
    FunctionReturned,
    JournalLoaded,
    JournalPurged,
    SagaCommand,
    SagaInput,
    StepCommand,
    StepFenced,
    TimerCommand,
    TimerDue,
)
from syncpoint.saga.core.model import (
    CancelRequested,
    ChildEnded,
    ChildLinked,
    ChildStart,
    CompensationCause,
    CompensationSkipped,
    DeclaredError,
    EventSent,
    JournalEntry,
    JournalEvent,
    OperationKind,
    SagaResumed,
    StepAbandoned,
    StepFailure,
    StepId,
    StepMode,
    StepOutcome,
    StepPolicy,
    StepResult,
    WriterToken,
)
from syncpoint.saga.core.protocol import SagaStateMachine
from tests.support.saga.formatting import format_saga_value

_COMMAND = re.compile(r"(?P<who>[a-z]*)> (?P<words>\S.*)")
_INDENT = "    "
BEGAN_MS = 1_760_000_000_000
FLAGS = ("compensatable", "pivot", "retriable", "harmless")


class SagaScript:
    """Runs one transcript. `play` returns it with the state machine's current responses."""

    def __init__(self) -> None:
        self._journal: list[JournalEntry] = []
        self._sagas: dict[str, SagaStateMachine] = {}
        self._appends: dict[str, AppendEntry] = {}
        self._drawn = 0

    def play(self, text: str) -> str:
        lines: list[str] = []
        for line in text.splitlines():
            command = _COMMAND.fullmatch(line)
            if command is not None:
                output = self._perform(**command.groupdict())
                lines += [line, *(_INDENT + output_line for output_line in output)]
            elif not line.startswith(_INDENT):
                lines.append(line)
        return "\n".join(lines) + "\n"

    def _perform(self, who: str, words: str) -> list[str]:
        keyword, *rest = words.split()
        if keyword in ("cancel", "resume", "skip", "send"):
            self._journal.append(self._entry(who, (_parse_intervention(who, keyword, rest),)))
            return [f"entry {len(self._journal) - 1} is recorded"]
        if keyword == "writes":
            self._write(who)
            return [f"entry {len(self._journal) - 1} is recorded"]
        if keyword == "open":
            timeout = float(rest.pop()) if rest else None
            self._sagas[who] = SagaStateMachine(_token(who), MemberId(who), BEGAN_MS, timeout)
        saga = self._sagas[who]
        try:
            actions = saga.step(self._event(who, keyword, rest))
        except ProtocolError:
            return [f"ProtocolError: {keyword} is invalid while {saga.phase}"]
        for action in actions:
            if isinstance(action, AppendEntry):
                self._appends[who] = action
        return [str(saga.phase), *map(format_saga_value, actions)]

    def _write(self, who: str) -> EntryRecorded:
        """Return the entry at this owner's append position: its own, unless another came first."""
        append = self._appends[who]
        if append.number == len(self._journal):
            events = self._sagas[who].journal_state.assign_attempt_ids(append.events, self._draw)
            self._journal.append(self._entry(who, events))
        return EntryRecorded(append.number, self._journal[append.number])

    def _entry(self, who: str, events: tuple[JournalEvent, ...]) -> JournalEntry:
        return JournalEntry(_token(who), BEGAN_MS, events)

    def _draw(self) -> TransactionId:
        self._drawn += 1
        return TransactionId(f"0199f3c2-7a10-7cc2-98a4-{self._drawn:012x}")

    def _event(self, who: str, keyword: str, rest: list[str]) -> SagaInput:
        match keyword, rest:
            case "open", []:
                return JournalLoaded(tuple(self._journal))
            case "entry-recorded", []:
                return self._write(who)
            case "finds", []:
                number = self._sagas[who].next_entry
                return EntryRecorded(number, self._journal[number])
            case "call-completed", [*undo, step, how, what] if how in _RESULTS:
                return _parse_result(undo, step, _RESULTS[how](what))
            case "call-completed", [*undo, step, "raises", what, "outage" | "final" as how]:
                failure, is_final = StepFailure(what, ""), how == "final"
                return _parse_result(undo, step, failure, counts=is_final, is_final=is_final)
            case "call-completed", [*undo, step, "stops"]:
                return _parse_result(undo, step, StepAbandoned())
            case "call-deferred", [*undo, step]:
                return CallDeferred(StepId(step), _operation(undo))
            case "closed", [*undo, step, what]:
                result = None if what == "never" else what.encode()
                return StepFenced(StepId(step), _operation(undo), result, BEGAN_MS)
            case "child", [step, child, "starts", *when]:
                start = ChildStart(" ".join(when) or "direct")
                return ChildReported(ChildLinked(StepId(step), child, RunId(""), "", start))
            case "child", [step, child, "ends"]:
                return ChildReported(ChildEnded(StepId(step), child))
            case "due", [sleep]:
                return TimerDue(StepId(sleep), BEGAN_MS)
            case "gone", []:
                return JournalPurged()
        commands, outcome = _parse_activation(keyword, rest)
        return ActivationCompleted(commands, outcome)


_RESULTS = {
    "returns": lambda what: StepResult(what.encode()),
    "declares": lambda what: DeclaredError(what.encode()),
    "raises": lambda what: StepFailure(what, ""),
}


def _parse_result(undo: list[str], step: str, outcome: StepOutcome, **how: bool) -> CallCompleted:
    return CallCompleted(StepId(step), _operation(undo), outcome, BEGAN_MS, **how)


def _operation(undo: list[str]) -> OperationKind:
    return OperationKind.COMPENSATION if undo else OperationKind.STEP


def _token(who: str) -> WriterToken:
    return WriterToken(who.encode().hex().rjust(16, "0"))


def _parse_intervention(who: str, keyword: str, rest: list[str]) -> JournalEvent:
    if keyword == "skip":
        return CompensationSkipped(StepId(rest[0]), who, " ".join(rest[1:]))
    if keyword == "send":
        name, key, value = rest
        return EventSent(name, key, value.encode(), who)
    reason = " ".join(rest)
    return CancelRequested(who, reason) if keyword == "cancel" else SagaResumed(who, reason)


def _parse_activation(
    keyword: str, rest: list[str]
) -> tuple[tuple[SagaCommand, ...], FunctionOutcome | None]:
    match keyword, rest:
        case "asks", steps:
            return tuple(_parse_step_request(item) for item in steps if item != "nothing"), None
        case "sleeps", [name, seconds]:
            return (TimerCommand(StepId(name), float(seconds)),), None
        case "awaits", [key, name]:
            return (EventCommand(StepId(key), name),), None
        case "abandons", names:
            return tuple(AbandonCommand(StepId(name)) for name in names), None
        case "returns", [value]:
            return (), FunctionReturned(value.encode())
        case "raises", [error]:
            return (), FunctionRaised(CompensationCause(error, ""))
    raise AssertionError(f"unknown command: {keyword} {' '.join(rest)}")


def _parse_step_request(text: str) -> StepCommand:
    name, *words = text.split("/")
    mode = next((StepMode(word) for word in words if word in set(StepMode)), StepMode.PLAIN)
    kind = StepPolicy(
        mode,
        **{flag: flag in words for flag in FLAGS},
        attempts=2 if "twice" in words else 1,
        compensation_attempts=2 if "parks-after-2" in words else 0,
    )
    return StepCommand(StepId(name), name, b"", kind)
