"""Compare the releases of members, and reject those that are too old to share the log."""

from __future__ import annotations

import re
from collections.abc import Callable, Iterable, Iterator, Mapping
from contextlib import contextmanager
from contextvars import ContextVar

from ..errors import ConfigurationError
from ..model import MemberId
from ..version import PREVIOUS_RELEASE, RELEASE
from .base import Heartbeat, Membership

_is_tolerated = ContextVar("syncpoint.tolerates_unsupported_members", default=False)


def describe_release(member: Heartbeat) -> str:
    """Return a member's release, also if its heartbeat names none."""
    if member.release:
        return member.release
    return "0.3.0 or earlier" if member.clock_ms else "unknown"  # an unreadable one has no clock


def _parse_numbers(release: str) -> list[int]:
    return [int(number) for number in re.findall(r"\d+", release)]


def sort_releases(names: Iterable[str]) -> list[str]:
    """Return the names oldest first, so that 0.10.0 follows 0.9.0."""
    return sorted(names, key=_parse_numbers)


def is_older(release: str, other: str) -> bool:
    """Return whether `release` precedes `other`. A name without numbers precedes none."""
    numbers = _parse_numbers(release)
    return bool(numbers) and numbers < _parse_numbers(other)


def is_unsupported(release: str) -> bool:
    """Return whether a release is too old to share a log with this one."""
    return is_older(release, PREVIOUS_RELEASE)


def select_unsupported(members: Mapping[MemberId, Heartbeat]) -> dict[MemberId, Heartbeat]:
    """Return the members whose release is too old, in the order of their ids."""
    return {
        member: members[member]
        for member in sorted(members)
        if is_unsupported(describe_release(members[member]))
    }


def explain_unsupported(members: Mapping[MemberId, Heartbeat]) -> tuple[str, str]:
    """Return the problem and its fix for a result of `select_unsupported` that is not empty."""
    (member, heartbeat), *others = members.items()
    problem = (
        f"member {member} (pid {heartbeat.process} on {heartbeat.host}) runs release "
        f"{describe_release(heartbeat)}, which cannot share a decision log with {RELEASE}"
    )
    if not others:
        return problem, f"stop it, or upgrade it to {PREVIOUS_RELEASE} first"
    fix = f"stop them, or upgrade them to {PREVIOUS_RELEASE} first"
    return f"{problem}; {len(members):,} members are older than {PREVIOUS_RELEASE}", fix


async def find_unsupported(
    listed: Mapping[MemberId, Heartbeat], open_observer: Callable[[], Membership]
) -> dict[MemberId, Heartbeat]:
    """Return the live members whose release is too old. Does no I/O unless one is `listed`.

    A killed member stays listed for a while, so this waits until it writes or is found dead.

    Args:
        listed: The members as they were read without waiting.
        open_observer: Returns a membership that has not joined. One that has joined finds no silent
            member dead while the store is full.
    """
    if not select_unsupported(listed):
        return {}
    return select_unsupported(await open_observer().alive())


async def reject_unsupported(
    listed: Mapping[MemberId, Heartbeat], open_observer: Callable[[], Membership]
) -> None:
    """Raise `ConfigurationError` if `find_unsupported` finds a member."""
    if not _is_tolerated.get() and (found := await find_unsupported(listed, open_observer)):
        problem, fix = explain_unsupported(found)
        raise ConfigurationError(f"{problem}. Fix: {fix}")


@contextmanager
def tolerate_unsupported_members() -> Iterator[None]:
    """Let the daemon open the log beside such members, so that it can report them."""
    token = _is_tolerated.set(True)
    try:
        yield
    finally:
        _is_tolerated.reset(token)
