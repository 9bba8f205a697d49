"""Limits on the commands of one saga function, since every takeover replays all of them.

The state machine parks a saga at the first command beyond a limit, so the function cannot catch
that. It does so only at the end of the journal, which therefore replays whatever its length. An
operator who resumes the saga allows as many commands again, so that it can still reach its end.
"""

from __future__ import annotations

from .events import (
    EventCommand,
    RecordCommand,
    SagaCommand,
    StepCommand,
    TimerCommand,
    VersionCommand,
)
from .model import ProgressReported

MAX_STEPS = 10_000
"""Calls of child sagas and of `sagas.lock` are steps too."""

MAX_OTHER_COMMANDS = 50_000
"""The limit for each other kind. It leaves room for several sleeps and timeouts around a step."""

LIMIT_REACHED = "the saga has reached its limit of"
VALUE_TOO_LARGE = "a value is too large to record"

_NAMES: dict[type, str] = {
    StepCommand: "steps",
    TimerCommand: "sleeps and timeouts",
    EventCommand: "waits for events",
    VersionCommand: "version checks",
    ProgressReported: "progress reports",
}


class CommandLimits:
    """Counts the commands of one execution of a saga function, including those that it replays."""

    def __init__(self) -> None:
        self._counts: dict[type, int] = {}

    def is_reached(self, command: SagaCommand) -> bool:
        """Return whether `command` would exceed the limit of its kind."""
        kind = _get_kind(command)
        return self._counts.get(kind, 0) >= _get_limit(kind) and kind in _NAMES

    def count(self, command: SagaCommand) -> None:
        """Count a command towards its limit."""
        kind = _get_kind(command)
        self._counts[kind] = self._counts.get(kind, 0) + 1

    def renew(self) -> None:
        """Allow the full number of commands again."""
        self._counts.clear()


def explain_limit(command: SagaCommand) -> str:
    """Return the reason for parking a saga at a command that exceeds its limit."""
    kind = _get_kind(command)
    return (
        f"{LIMIT_REACHED} {_get_limit(kind):,} {_NAMES[kind]}: split the work, by ending the loop "
        "earlier and letting the last step start another saga that continues it. For this saga, "
        "`resume` allows as many again"
    )


def find_limit_fix(reason: str) -> str:
    """Return the fix for a park at a limit, which quotes no data; empty for another reason."""
    if reason.startswith(VALUE_TOO_LARGE):
        return "Replace the value that is too large with an id"
    if reason.startswith(LIMIT_REACHED):
        return "Split the work into several sagas, since this one has reached a limit"
    return ""


def _get_kind(command: SagaCommand) -> type:
    return type(command.event if isinstance(command, RecordCommand) else command)


def _get_limit(kind: type) -> int:
    return MAX_STEPS if kind is StepCommand else MAX_OTHER_COMMANDS
