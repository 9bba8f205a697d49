"""Distinguish servers cloned from one backup, such as shards created from a template.

Clones share the system identifier, timeline and database names. Only their start times differ, and
those change with each restart. So two servers are compared while both are up; afterwards each
participant rejects a connection to the other's server.

A branch that was in doubt in the backup is prepared on every clone, and one decision completes it
on each.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Mapping

import psycopg

from syncpoint.coordinator.errors import ConfigurationError

from ..sql.incarnations import IncarnationTracker
from ..sql.responses import DatabaseUnavailable

FetchIncarnation = Callable[[], Awaitable[int]]
"""Connects to a server and returns its incarnation; connection errors propagate."""


async def are_different_servers(
    names: str, fetch_one: FetchIncarnation, fetch_other: FetchIncarnation
) -> bool:
    """Return True if two participants with the same identity are on different servers.

    `names` describes both participants in error messages.

    Raises:
        ConfigurationError: A server was lost or does not reveal its start time.
    """
    unknown = f"{names} are one database, or on two servers that were made from one backup"
    try:
        one, before = await fetch_one(), -1
        while one != before:  # repeat if the first server restarted during the comparison
            other, before = await fetch_other(), one
            one = await fetch_one()
            if one == other and one:
                return False
    except (psycopg.Error, DatabaseUnavailable) as error:
        raise ConfigurationError(
            f"{unknown}: one was lost while they were compared. Fix: try again"
        ) from error
    if not one or not other:
        raise ConfigurationError(
            f"{unknown}: a role may not see when its server was started. Fix: name it once if it "
            "is one; else run what `syncpoint check --role-sql` prints"
        )
    return True


def find_clone(incarnation: int, clones: Mapping[str, IncarnationTracker]) -> str:
    """Return the name of the participant whose server has this incarnation, or ""."""
    return next(
        (
            name
            for name, tracker in clones.items()
            if incarnation and tracker.current == incarnation
        ),
        "",
    )
