"""The search by id, key, label, name or argument, for the API and the dashboard."""

from __future__ import annotations

import msgspec

from syncpoint.coordinator.coordinator import Coordinator
from syncpoint.coordinator.errors import ConfigurationError
from syncpoint.coordinator.runtime.commands import complete_commands

from ...admin.find import SearchMatch, SearchResult, describe_unreachable, find, parse_search
from ..errors import HTTPProblem
from ..monitor.poller import ClusterPoller


class SearchQuery(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """Query for everything that has `q` as an id, key, label or name, or in a saga's arguments.

    Only operators search arguments, the values of dead letters, and the keys of records.
    """

    q: str = ""


async def search(
    coordinator: Coordinator, poller: ClusterPoller, query: SearchQuery, *, searches_arguments: bool
) -> SearchResult:
    """Search the log, the latest poll and the overview's groups of undone sagas.

    Labels that are stored through a payload codec are left out for every role.
    """
    poll = poller.latest
    gaps = describe_unreachable({} if poll.snapshot is None else poll.snapshot.unreachable)
    if poll.problem:
        gaps.append(f"The unfinished transactions may be out of date: {poll.problem}")
    if coordinator._payloads.codec is not None:
        gaps.append(
            complete_commands("Labels are encoded, so only `syncpoint find` searches them.")
        )
    try:
        parse_search(query.q)
    except ConfigurationError as error:
        raise HTTPProblem(400, str(error), "shorten the search") from error
    found = await find(
        coordinator,
        query.q,
        poll.views,
        gaps,
        poll.survey,
        reveals_encoded=False,
        searches_arguments=searches_arguments,
    )
    undone = [
        SearchMatch(field, name, "name", group.describe(group.count), group.page)
        for group in poller.history.undone.list_groups()
        for field, name in (("step", group.step), ("error", group.error))
        if name.lower() == found.query.lower()
    ]
    return msgspec.structs.replace(found, matches=[*undone, *found.matches])
