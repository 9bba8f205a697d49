"""The status of an etcd cluster, and the versions that are known to lose acknowledged writes."""

from __future__ import annotations

import logging
import re
from collections.abc import Collection, Sequence

import msgspec

from ...errors import ConfigurationError, LogUnavailable
from ...runtime.log_setup import emit
from ...stores.etcd.client import EtcdStore
from ...stores.etcd.messages import EtcdMemberStatus, EtcdURL

logger = logging.getLogger("syncpoint.log")


Version = tuple[int, ...]

_VERSION_PATTERN = re.compile(r"(\d+)\.(\d+)\.(\d+)")


class DataLossBug(msgspec.Struct, frozen=True):
    """A bug in the versions from `first` up to, but not including, `fixed_in`.

    The sources are the change logs of etcd 3.4 and 3.5 and etcd's notice about data inconsistency.
    """

    first: Version
    fixed_in: Version
    effect: str
    single_member_only: bool = False
    """True if the bug affects only clusters with a single voting member."""

    def affects(self, version: Version, voters: int) -> bool:
        return self.first <= version < self.fixed_in and (
            voters == 1 or not self.single_member_only
        )


_SINGLE_MEMBER_LOSS = "a single member that is killed loses decisions that it has acknowledged"
DATA_LOSS_BUGS = (
    DataLossBug(
        (3, 5, 0), (3, 5, 3), "a member that is killed loses decisions, and contradicts others"
    ),
    DataLossBug((0,), (3, 4, 21), _SINGLE_MEMBER_LOSS, single_member_only=True),
    DataLossBug((3, 5, 0), (3, 5, 5), _SINGLE_MEMBER_LOSS, single_member_only=True),
    DataLossBug(
        (3, 5, 0), (3, 5, 6), "one that is killed while it is defragmented applies steps twice"
    ),
)


def describe_known_bugs(versions: Collection[str], voters: int) -> tuple[str, str]:
    """Return a description of these versions' bugs and the fix, or two empty strings."""
    versions_by_effect: dict[str, list[str]] = {}
    upgrades: dict[str, None] = {}
    for name in sorted(versions):
        version = _parse_version(name)
        bugs = [bug for bug in DATA_LOSS_BUGS if version and bug.affects(version, voters)]
        for bug in bugs:
            versions_by_effect.setdefault(bug.effect, []).append(name)
        if bugs:
            upgrades[_format_version(max(bug.fixed_in for bug in bugs))] = None
    problem = "; ".join(
        f"with {', '.join(names)} {effect}" for effect, names in versions_by_effect.items()
    )
    if not problem:
        return "", ""
    return problem, f"upgrade etcd to {' or '.join(upgrades)} or later, one member at a time"


async def count_voters(etcd: EtcdStore, members: Sequence[EtcdMemberStatus]) -> int:
    """Return the number of voting members, which the log's URL need not all list.

    etcd is queried only if the number affects a known bug. If that fails, the listed members are
    counted.
    """
    listed = len({member.member or member.endpoint for member in members})
    versions = distinct_versions(members)
    if describe_known_bugs(versions, 1) == describe_known_bugs(versions, 2):
        return listed
    try:
        return await etcd.count_voters()
    except ConfigurationError, LogUnavailable:
        return listed


def distinct_versions(members: Sequence[EtcdMemberStatus]) -> list[str]:
    """Return the distinct versions of the reachable members."""
    return sorted({member.version for member in members if member.version})


def _parse_version(name: str) -> Version:
    match = _VERSION_PATTERN.match(name)
    return tuple(int(part) for part in match.groups()) if match else ()


def _format_version(version: Version) -> str:
    return ".".join(str(part) for part in version)


# The cluster's status, which is checked before a log is opened.


STATUS_HIDDEN = "it reports its status only to root, and its page /metrics cannot be read"
STATUS_HIDDEN_HINT = "upgrade it to 3.5.32, 3.6.12 or later, or let this machine reach that page"


def identify_cluster(members: Sequence[EtcdMemberStatus], location: EtcdURL) -> EtcdMemberStatus:
    """Return the cluster's status, and warn if that is hidden. Raises `LogUnavailable`."""
    cluster = first_reachable_member(members, location)
    if cluster.restore_counter is None:
        message = "the decision log {place} may not notice that etcd was restored: {reason}; {fix}"
        emit(
            logger,
            logging.WARNING,
            "hidden-etcd",
            message,
            place=str(location),
            reason=STATUS_HIDDEN,
            fix=STATUS_HIDDEN_HINT,
        )
    return cluster


def first_reachable_member(
    members: Collection[EtcdMemberStatus], location: EtcdURL
) -> EtcdMemberStatus:
    """Return the status of a reachable member. The client ensures that all are in one cluster."""
    for member in members:
        if not member.failure:
            return member
    reasons = "; ".join(f"{member.endpoint}: {member.failure}" for member in members)
    raise LogUnavailable(f"the decision log {location} cannot be reached: {reasons}")
