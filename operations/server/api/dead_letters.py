"""One dead letter and the state of its retry, for the API and the dashboard."""

from __future__ import annotations

from typing import TYPE_CHECKING
from urllib.parse import urlencode

import msgspec

from syncpoint.coordinator.engine.statistics.consumers import DeadLetterRecord, DeadLetterSummary

from ..errors import HTTPProblem
from ..monitor.poller import ClusterPoller
from .consumers import (
    SEARCH_SECONDS,
    LetterId,
    RetryProgress,
    RetryStateName,
    build_command,
    find_group,
    read_retries,
    read_states,
)

if TYPE_CHECKING:
    from ..monitor.dead_letters import ErrorIndex


class DeadLetterQuery(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """Query for the dead letter `id` of the group `name`, as `participant/group`."""

    name: str
    id: LetterId


class DeadLetterResponse(msgspec.Struct, frozen=True, kw_only=True):
    """A dead letter. `letter` is null once a retry has handled it, and `record` also for a reader.

    `retry` is the state of its latest retry request. `retries` describes those of its whole group.
    `command` prints the dead letter without shortening it.
    """

    name: str
    id: int
    letter: DeadLetterSummary | None
    record: DeadLetterRecord | None
    retry: RetryStateName | None
    retries: RetryProgress
    command: str


async def show_dead_letter(
    poller: ClusterPoller, query: DeadLetterQuery, *, with_data: bool
) -> DeadLetterResponse:
    """Return a dead letter, or the result of the retry that has deleted it."""
    events, group = find_group(poller, query.name)
    index = poller.dead_letters.open_index(events, group)

    async def read() -> DeadLetterResponse:
        # The state comes first, so that a failed retry is shown with its new error.
        state = (await read_states(index, [query.id])).get(query.id)
        letter, record = await _read_letter(index, query.id, with_data=with_data)
        if letter is None and state != "done":
            state = (await read_states(index, [query.id])).get(query.id)
            if state != "done":
                raise report_missing_letter(query.name, query.id)
        if letter is not None:
            (letter,) = await index.supersession.annotate([letter], SEARCH_SECONDS)
        names_participant = len(poller.consumers.outboxes) > 1
        return DeadLetterResponse(
            name=query.name,
            id=query.id,
            letter=letter,
            record=record,
            retry=state,
            retries=await read_retries(index),
            command=build_command(
                group, "dead-letters", "--json", str(query.id), names_participant=names_participant
            ),
        )

    return await index.share((query, with_data), read)


def get_dead_letter_page(name: str, letter_id: int) -> str:
    """Return the path of the page of a dead letter of the group `participant/group`."""
    return f"/consumers/dead-letter?{urlencode({'name': name, 'id': letter_id})}"


def report_missing_letter(name: str, letter_id: int) -> HTTPProblem:
    """Return the 404 error for a dead letter."""
    detail = f"group {name} has no dead letter {letter_id}"
    return HTTPProblem(404, detail, "it may have been retried or discarded: see the audit log")


async def _read_letter(
    index: ErrorIndex, letter_id: int, *, with_data: bool
) -> tuple[DeadLetterSummary | None, DeadLetterRecord | None]:
    from syncpoint.participants.kafka.consumer.status import list_dead_letters  # needs aiokafka

    if with_data:
        return await index.reader.read(letter_id) or (None, None)
    found = await list_dead_letters(index.events, index.group, letter_id - 1, 1)
    return next((each for each in found if each.id == letter_id), None), None
