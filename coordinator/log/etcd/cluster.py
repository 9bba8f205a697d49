"""Checks of the etcd cluster's status before a log is opened."""

from __future__ import annotations

import logging
from collections.abc import Collection

from ...errors import LogUnavailable
from ...runtime.log_setup import log_event
from ...stores.etcd.client import EtcdStore
from ...stores.etcd.status import EtcdMemberStatus
from ...stores.etcd.url import EtcdURL
from .versions import count_voters, describe_known_bugs, distinct_versions

logger = logging.getLogger("syncpoint.log")

STATUS_HIDDEN = "it reports its status only to root, and its page /metrics cannot be read"
STATUS_HIDDEN_HINT = "upgrade it to 3.5.32, 3.6.12 or later, or let this machine reach that page"


async def read_cluster_status(etcd: EtcdStore, location: EtcdURL) -> EtcdMemberStatus:
    """Return the cluster's status and log any risks. Raises `LogUnavailable`."""
    members = await etcd.status()
    cluster = first_reachable_member(members, location)
    problem, fix = describe_known_bugs(
        distinct_versions(members), await count_voters(etcd, members)
    )
    if problem:
        message = "the decision log %s may lose decisions: %s; %s"
        fields = {"place": str(location), "flaw": problem, "fix": fix}
        log_event(logger, logging.WARNING, "old-etcd", message, *fields.values(), **fields)
    if cluster.surplus is None:
        message = "the decision log %s may not notice that etcd was restored: %s; %s"
        fields = {"place": str(location), "reason": STATUS_HIDDEN, "fix": STATUS_HIDDEN_HINT}
        log_event(logger, logging.WARNING, "hidden-etcd", message, *fields.values(), **fields)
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
