"""The operator's `skip` for actions: stop waiting for a participant that is gone."""

from __future__ import annotations

from syncpoint.coordinator.log.journal import Journal
from syncpoint.coordinator.lra import rules
from syncpoint.coordinator.lra.journal import Actions, Standing
from syncpoint.coordinator.lra.model import Event, LongRunningAction
from syncpoint.coordinator.lra.rules import Refused
from syncpoint.coordinator.model import RunId
from syncpoint.saga.intervening import Judgement
from syncpoint.saga.model import Skipped, StepId


async def list_failing_participants(journal: Journal, run: RunId) -> list[int]:
    """Return the numbers of the participants whose last callback failed and is being retried."""
    state = await Actions(journal).read(Standing(run))
    if state is None:
        return []
    lra = state.lra
    return [n for n, member in enumerate(lra.participants) if member.why and lra.task_of(n)]


async def skip_participant(
    journal: Journal, run: RunId, step: str, by: str, reason: str, *, dry_run: bool = False
) -> Judgement | None:
    """Record that an action no longer calls a participant.

    Args:
        journal: The decision log.
        run: The action.
        step: The participant's number, or its URL if that is unique.
        by: The operator's name.
        reason: The operator's reason.
        dry_run: Only judge the request.

    Returns:
        The result, or None if there is no such action.

    Raises:
        LogUnavailable: The skip may or may not have been recorded. Retrying is safe.
        ValueError: The journal cannot be read.
    """
    actions = Actions(journal)
    state = await actions.read(Standing(run))
    if state is None:
        return None
    result = Judgement("")

    def decide(lra: LongRunningAction) -> list[Event]:
        nonlocal result
        result, events = _judge(lra, step.strip(), by, reason)
        return [] if dry_run else events

    return None if await actions.change(state, decide) is None else result


def _judge(
    lra: LongRunningAction, step: str, by: str, reason: str
) -> tuple[Judgement, list[Event]]:
    if lra.is_over:
        return Judgement(f"has ended: {lra.status}"), []
    waiting = [number for number in range(len(lra.participants)) if lra.task_of(number)]
    matches = [
        number
        for number in waiting
        if step in (str(number), lra.participants[number].name, lra.participants[number].url)
    ]
    if len(matches) != 1:
        numbers = ", ".join(map(str, matches or waiting))
        hint = f"name one of {numbers}" if numbers else f"it is {lra.status} and calls none"
        problem = "several participants" if matches else "no participant"
        return Judgement(f"is waiting for {problem} {step}: {hint}", contradicts=True), []
    (number,) = matches
    try:
        events = rules.skip(lra, number, by, reason)
    except Refused as rejection:
        return Judgement(str(rejection), contradicts=True), []
    message = f"no longer calls participant {number}, and is {lra.after(events).status}"
    return Judgement(message, Skipped(StepId(str(number)), by, reason)), events
