"""Checks of the etcd cluster's status before a log is opened."""

from __future__ import annotations

import logging
from collections.abc import Collection

from syncpoint.coordinator.errors import LogUnavailable
from syncpoint.coordinator.etcd.client import Etcd
from syncpoint.coordinator.etcd.place import EtcdPlace
from syncpoint.coordinator.etcd.status import MemberStatus
from syncpoint.coordinator.log.etcd.versions import count_voters, known_flaws, versions_of
from syncpoint.coordinator.runtime.logs import log_event

logger = logging.getLogger("syncpoint.log")

UNSEEN = "it reports its status only to root, and its page /metrics cannot be read"
SEEN_AGAIN = "upgrade it to 3.5.32, 3.6.12 or later, or let this machine reach that page"


async def look(etcd: Etcd, location: EtcdPlace) -> MemberStatus:
    """Return the cluster's status and log any risks. Raises `LogUnavailable`."""
    members = await etcd.status()
    cluster = cluster_of(members, location)
    problem, fix = known_flaws(versions_of(members), await count_voters(etcd, members))
    if problem:
        message = "the decision log %s may lose decisions: %s; %s"
        fields = {"place": str(location), "flaw": problem, "fix": fix}
        log_event(logger, logging.WARNING, "old-etcd", message, *fields.values(), **fields)
    if cluster.surplus is None:
        message = "the decision log %s may not notice that etcd was restored: %s; %s"
        fields = {"place": str(location), "reason": UNSEEN, "fix": SEEN_AGAIN}
        log_event(logger, logging.WARNING, "hidden-etcd", message, *fields.values(), **fields)
    return cluster


def cluster_of(members: Collection[MemberStatus], location: EtcdPlace) -> MemberStatus:
    """Return the status of a reachable member. The client ensures that all are in one cluster."""
    for member in members:
        if not member.failure:
            return member
    reasons = "; ".join(f"{member.endpoint}: {member.failure}" for member in members)
    raise LogUnavailable(f"the decision log {location} cannot be reached: {reasons}")
