"""Mask the secrets in a timeline before it is shown to an operator."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from contextlib import suppress

import msgspec
from msgspec.structs import replace

from syncpoint.coordinator.passwords import SecretMasker
from syncpoint.coordinator.values.stored import learn_secrets, to_plain

from .model import EventSent, JournalEntry
from .timeline import Timeline


def mask_timeline(
    timeline: Timeline, entries: Sequence[JournalEntry], arguments: bytes
) -> Timeline:
    """Mask a timeline in place and return it.

    Args:
        timeline: The timeline of a saga or an LRA.
        entries: Its journal, in which values are marked as secrets by their type.
        arguments: The stored arguments of the saga function, which are added to the timeline.
    """
    with suppress(ValueError):
        timeline.arguments = to_plain(arguments)
    masker = _create_masker(timeline, entries, arguments)
    value, message = masker.mask_value, masker.mask_message
    timeline.arguments, timeline.result = value(timeline.arguments), value(timeline.result)
    timeline.progress, timeline.traceback = value(timeline.progress), message(timeline.traceback)
    timeline.cause, timeline.parked = message(timeline.cause), message(timeline.parked)
    for step in timeline.steps:
        step.arguments, step.result = value(step.arguments), value(step.result)
        step.error = message(step.error)
        for work in filter(None, (step, step.compensation)):
            work.traceback = message(work.traceback)
            work.failures = [replace(item, error=message(item.error)) for item in work.failures]
    for event in timeline.events:
        event.value, event.error = value(event.value), message(event.error)
    if timeline.failing_operations:
        timeline.failing_operations = [
            replace(item, error=message(item.error)) for item in timeline.failing_operations
        ]
    timeline.said = [replace(item, outcome=message(item.outcome)) for item in timeline.said]
    return timeline


def _create_masker(
    timeline: Timeline, entries: Sequence[JournalEntry], arguments: bytes
) -> SecretMasker:
    masker = SecretMasker()
    learn_secrets(masker, arguments)
    events = {(line.name, line.key): line for line in timeline.events}
    for entry in entries:
        for event in entry.events:
            for data in _iter_payloads(event):
                learn_secrets(masker, data)
            if isinstance(event, EventSent) and event.id in events:
                with suppress(ValueError):  # its schema may have masked parts of it
                    masker.learn_masked(to_plain(event.value), events[event.id].value)
    for value in (timeline.arguments, timeline.result, timeline.progress):
        masker.learn(value)
    for step in timeline.steps:
        masker.learn(step.arguments)
        masker.learn(step.result)
    for line in timeline.events:
        masker.learn(line.value)
    return masker


def _iter_payloads(record: msgspec.Struct) -> Iterator[bytes]:
    for field in msgspec.structs.astuple(record):
        if isinstance(field, bytes):
            yield field
        elif isinstance(field, msgspec.Struct):
            yield from _iter_payloads(field)
