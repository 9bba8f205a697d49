"""Generate `docs/internals/protocol.md` from the `RULES` table."""

from __future__ import annotations

from collections import defaultdict
from typing import get_args

from syncpoint.coordinator.events import Action, Event
from syncpoint.coordinator.protocol import RULES, Phase
from tests.unit.protocol.explore import Step, steps

INTRODUCTION = """\
# The protocol

The phases of a transaction, and the events and actions that lead from one to the next. The
[glossary](glossary.md) defines the terms, the [design](design.md) gives the
reasons, and `tests/unit/protocol/testdata` has example transcripts.

`TransactionStateMachine.step(event)` looks up the pair of phase and event in one table, changes the
phase, and returns the actions to perform. The result of an action is the next event. A pair that is
not listed below raises `ProtocolError` and changes nothing.

The table shows four properties:

- `Commit` is issued only after `Decided` or `Resolved`, that is, after the log has responded. The
  only exception is a transaction that wrote nothing and whose id is private.
- While a commit is proposed, an `AbortRequested` yields at most another `Decide`.
- Recovery enters at `in doubt` with `AbortRequested`, and follows the same rules from there.
- `ended` is not final: a vote that arrives after its rollback reopens it for one more rollback.

This page is generated from `RULES` in `coordinator/protocol.py`.
`pytest tests/unit/protocol --rewrite` refreshes it.
"""


def document() -> str:
    """Return the text of the page."""
    return "\n".join([INTRODUCTION, _phases(), _table()])


def _transitions() -> dict[tuple[Phase, Phase], set[str]]:
    transitions: dict[tuple[Phase, Phase], set[str]] = defaultdict(set)
    for step in steps():
        if step.actions is not None and step.before.phase is not step.after.phase:
            transitions[step.before.phase, step.after.phase].add(type(step.event).__name__)
    return transitions


def _phases() -> str:
    order = list(Phase)
    lines = ["## Phase transitions", "", "| from | to | on |", "|---|---|---|"]
    transitions = _transitions()
    for before, after in sorted(transitions, key=lambda pair: [order.index(p) for p in pair]):
        events = ", ".join(sorted(transitions[before, after]))
        lines.append(f"| {before.value} | {after.value} | {events} |")
    return "\n".join([*lines, ""])


def _table() -> str:
    lines = [
        "## Every legal pair",
        "",
        "| phase | event | next phase | actions that may follow |",
        "|---|---|---|---|",
    ]
    events = list(get_args(Event))
    kinds = list(get_args(Action))
    order = list(Phase)
    taken: dict[tuple[Phase, type], list[Step]] = defaultdict(list)
    for step in steps():
        if step.actions is not None:
            taken[step.before.phase, type(step.event)].append(step)
    for pair in sorted(RULES, key=lambda p: (order.index(p[0]), events.index(p[1]))):
        reached = {step.after.phase for step in taken[pair]}
        produced = {type(action) for step in taken[pair] for action in step.actions or ()}
        after = ", ".join(phase for phase in order if phase in reached)
        actions = ", ".join(kind.__name__ for kind in kinds if kind in produced)
        lines.append(f"| {pair[0]} | {pair[1].__name__} | {after} | {actions or 'none'} |")
    return "\n".join([*lines, ""])
