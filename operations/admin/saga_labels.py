"""Name child sagas for people: "reserve in stock, for ORD-400" instead of a generated id.

JSON fields keep the ids and step names. A response carries their labels, and the dashboard and the
command line apply them.
"""

from __future__ import annotations

import asyncio
import re
from collections.abc import Iterable, Mapping

from syncpoint.coordinator.log.journal import Journal, SagaRun
from syncpoint.saga.core.interventions import InterventionResult
from syncpoint.saga.core.model import CHILD_STEP_PREFIX, REMOTE_ID_SEPARATOR, REMOTE_STEP_PREFIX
from syncpoint.saga.core.timeline import StepLine
from syncpoint.saga.journal.relatives import get_parent_link, is_generated
from syncpoint.saga.journal.store import find_run, get_service_name

MAX_LOOKUPS = 20

_WORD = re.compile(r"\w\S*\w")
_MENTIONED_STEP = re.compile(rf"((?:{REMOTE_STEP_PREFIX}|{CHILD_STEP_PREFIX})[^\s:]*\w)(:\w+:\d+)?")
_CALLING_STEP = re.compile(rf"/{_MENTIONED_STEP.pattern}/step$")
_REMOTE_CALL = re.compile(rf"/(?:step|compensation){REMOTE_ID_SEPARATOR}([^:]+?)/([^:/]+):")


async def label_saga(journal: Journal, run: SagaRun) -> str:
    """Return the label of a child with a generated id, and an empty string for any other saga.

    The label names the closest ancestor whose id the application chose, or else the root. The log
    is read only if that is not the parent. Raises `LogUnavailable`.
    """
    start = run.start
    if not is_generated(start.saga, start.run) or (link := get_parent_link(run)) is None:
        return ""
    for _ in range(MAX_LOOKUPS):
        parent = await find_run(journal, link.saga) if is_generated(link.saga, link.run) else None
        if parent is None or (above := get_parent_link(parent)) is None:
            break
        link = above
    return f"{label_function(start.definition, get_service_name(run))}, for {link.saga}"


def label_function(function: str, service: str) -> str:
    """Return a phrase such as `reserve in stock`; only the function if the service has no name."""
    return f"{function} in {service}" if service else function


def label_step(name: str) -> str:
    """Return the called function for a step that calls a child saga, and otherwise its name."""
    if name.startswith(REMOTE_STEP_PREFIX):
        service, _, function = name.removeprefix(REMOTE_STEP_PREFIX).partition("/")
        return label_function(function, service)
    return name.removeprefix(CHILD_STEP_PREFIX)


def label_id(saga: str) -> str:
    """Return the called function that a child's generated id names, and otherwise the id."""
    if not is_generated(saga):
        return saga
    if call := _REMOTE_CALL.search(saga):
        return label_function(call[2], call[1])
    call = _CALLING_STEP.search(saga)
    return saga if call is None else label_step(call[1])


def label_steps(steps: Iterable[StepLine]) -> dict[str, str]:
    """Return the labels of the steps that call child sagas, by step name."""
    return {step.name: label for step in steps if (label := label_step(step.name)) != step.name}


def label_mentioned_steps(messages: Iterable[str]) -> dict[str, str]:
    """Like `label_steps`, for the names and ids of steps in Syncpoint's own messages."""
    matches = (match for text in messages for match in _MENTIONED_STEP.finditer(text))
    return {match[0]: label_step(match[1]) for match in matches}


async def find_labels(journal: Journal, messages: Iterable[str]) -> dict[str, str]:
    """Return the function and service of the children that messages mention, by generated id."""
    words = dict.fromkeys(word for text in messages for word in _WORD.findall(text))
    generated = [word for word in words if word.isprintable() and is_generated(word)][:MAX_LOOKUPS]
    runs = await asyncio.gather(*(find_run(journal, saga) for saga in generated))
    return {
        run.start.saga: label_function(run.start.definition, get_service_name(run))
        for run in filter(None, runs)
    }


async def label_intervention(
    journal: Journal, run: SagaRun, result: InterventionResult
) -> dict[str, str]:
    """Return the labels for an action's messages. A refusal keeps the ids that it asks for."""
    messages = () if result.is_rejected else (result.proposal, result.message, *result.consequences)
    labels = label_mentioned_steps(messages) | await find_labels(journal, messages)
    labels |= {child.saga: child.label for child in result.children if child.label}
    if label := await label_saga(journal, run):
        labels[run.start.saga] = f'"{label}"'
    return labels


def apply_labels(text: str, labels: Mapping[str, str]) -> str:
    """Replace the ids and step names in a message, except within a longer id."""
    found = sorted((name for name in labels if name in text), key=len, reverse=True)
    if not found:
        return text
    names = "|".join(map(re.escape, found))
    return re.sub(rf"(?<![\w/])(?:{names})(?![\w/]|:\w)", lambda match: labels[match[0]], text)
