"""Versions of etcd that are known to lose acknowledged writes, and under which conditions.

The sources are the change logs of etcd 3.4 and 3.5 and etcd's notice about data inconsistency.
"""

from __future__ import annotations

import re
from collections.abc import Collection, Sequence

import msgspec

from syncpoint.coordinator.errors import ConfigurationError, LogUnavailable
from syncpoint.coordinator.etcd.client import Etcd
from syncpoint.coordinator.etcd.status import MemberStatus

Version = tuple[int, ...]

_NUMBERS = re.compile(r"(\d+)\.(\d+)\.(\d+)")


class Flaw(msgspec.Struct, frozen=True):
    """A bug in the versions from `first` up to, but not including, `fixed_in`."""

    first: Version
    mended: Version
    loses: str
    alone_only: bool = False
    """True if the bug affects only clusters with a single voting member."""

    def is_in(self, version: Version, voters: int) -> bool:
        return self.first <= version < self.mended and (voters == 1 or not self.alone_only)


_ALONE = "a single member that is killed loses decisions that it has acknowledged"
FLAWS = (
    Flaw((3, 5, 0), (3, 5, 3), "a member that is killed loses decisions, and contradicts others"),
    Flaw((0,), (3, 4, 21), _ALONE, alone_only=True),
    Flaw((3, 5, 0), (3, 5, 5), _ALONE, alone_only=True),
    Flaw((3, 5, 0), (3, 5, 6), "one that is killed while it is defragmented applies steps twice"),
)


def known_flaws(versions: Collection[str], voters: int) -> tuple[str, str]:
    """Return a description of these versions' bugs and the fix, or two empty strings."""
    versions_by_effect: dict[str, list[str]] = {}
    upgrades: dict[str, None] = {}
    for name in sorted(versions):
        version = _read(name)
        bugs = [bug for bug in FLAWS if version and bug.is_in(version, voters)]
        for bug in bugs:
            versions_by_effect.setdefault(bug.loses, []).append(name)
        if bugs:
            upgrades[_named(max(bug.mended for bug in bugs))] = None
    problem = "; ".join(
        f"with {', '.join(names)} {effect}" for effect, names in versions_by_effect.items()
    )
    if not problem:
        return "", ""
    return problem, f"upgrade etcd to {' or '.join(upgrades)} or later, one member at a time"


async def count_voters(etcd: Etcd, members: Sequence[MemberStatus]) -> int:
    """Return the number of voting members, which the log's URL need not all list.

    etcd is queried only if the number affects a known bug. If that fails, the listed members are
    counted.
    """
    listed = len({member.member or member.endpoint for member in members})
    versions = versions_of(members)
    if known_flaws(versions, 1) == known_flaws(versions, 2):
        return listed
    try:
        return await etcd.count_voters()
    except (ConfigurationError, LogUnavailable):
        return listed


def versions_of(members: Sequence[MemberStatus]) -> list[str]:
    """Return the distinct versions of the reachable members."""
    return sorted({member.version for member in members if member.version})


def _read(name: str) -> Version:
    match = _NUMBERS.match(name)
    return tuple(int(part) for part in match.groups()) if match else ()


def _named(version: Version) -> str:
    return ".".join(str(part) for part in version)
