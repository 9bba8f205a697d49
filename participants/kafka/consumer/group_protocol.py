"""Keep a group in mode `outbox` to members that use the same position rows.

Kafka admits a classic member only if it has an assignor in common with the others, so the assignors
are named after the database. Clients with `group.protocol=consumer` (KIP-848) are exempt from that
rule: the broker converts a classic group for them, and lets any classic member join theirs.

The broker refuses the conversion if an assignment has user data. It has none before the group's
first assignment, or after an interrupted rebalance. A conversion makes every classic member rejoin,
so a member also checks the group after each assignment.

A member that performs retry requests appends `RETRY_MARK` to its subscription, where monitoring
finds it. The protocol lets readers ignore trailing bytes, while user data belongs to the assignor.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from typing import Any

from ..client import requests, schemas
from ..client.cluster import KafkaCluster, RequestRefused
from ..client.failures import RequestUnsupported, raise_for_code
from ..client.requests import KafkaErrorCode

RETRY_MARK = b"syncpoint-retries"
CHECKED_RETRY_MARK = b"checked-" + RETRY_MARK
"""The mark of a member that also leaves out superseded dead letters."""

_USER_DATA = b"syncpoint"
_IGNORED_ERRORS = (
    KafkaErrorCode.GROUP_ID_NOT_FOUND,  # the group is classic or new
    KafkaErrorCode.UNSUPPORTED_VERSION,  # the cluster has not enabled KIP-848
    KafkaErrorCode.GROUP_AUTHORIZATION_FAILED,  # joining fails too, with aiokafka's error
)


def create_exclusive_assignor(assignor: Any, database: str) -> type:
    """Return a subclass of an aiokafka assignor that keeps other clients out of its group."""

    class ExclusiveAssignor(assignor):  # type: ignore[misc]
        name = f"syncpoint-{assignor.name}-{database}"

        @classmethod
        def metadata(cls, topics: Iterable[str]) -> bytes:
            subscription = super().metadata(topics)
            encoded = subscription if isinstance(subscription, bytes) else subscription.encode()
            return encoded + CHECKED_RETRY_MARK

        @classmethod
        def assign(cls, cluster: Any, members: Mapping[str, Any]) -> Mapping[str, Any]:
            assignments: Mapping[str, Any] = super().assign(cluster, members)
            for assignment in assignments.values():
                if not isinstance(assignment, bytes):  # a custom assignor may have encoded it
                    assignment.user_data = assignment.user_data or _USER_DATA
            return assignments

    return ExclusiveAssignor


async def uses_consumer_protocol(cluster: KafkaCluster, group: str) -> bool:
    """Return whether a group has members and is managed with KIP-848."""
    try:
        return await _has_consumer_protocol_members(cluster, group)
    except RequestUnsupported:
        return False
    except RequestRefused as error:
        if error.code == KafkaErrorCode.TOPIC_AUTHORIZATION_FAILED:
            return True  # a member has a topic that this principal may not describe
        if error.code in _IGNORED_ERRORS:
            return False
        raise


async def _has_consumer_protocol_members(cluster: KafkaCluster, group: str) -> bool:
    versions = await cluster.request_group_coordinator(group, requests.features())
    if schemas.CONSUMER_GROUP_DESCRIBE.key not in versions.api_keys:
        return False  # the broker would close the connection
    request = requests.describe_consumer_group(group)
    (found,) = (await cluster.request_group_coordinator(group, request)).groups
    raise_for_code(found.error_code, f"the members of group {group}")
    return bool(found.members)
