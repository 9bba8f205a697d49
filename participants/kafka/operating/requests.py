"""Admin requests that only `syncpoint check` and `syncpoint show` send."""

from __future__ import annotations

from collections.abc import Iterable, Sequence

from syncpoint.participants.kafka import guide
from syncpoint.participants.kafka.messages import Request

TOPIC, BROKER = 2, 4
"""Resource types of DescribeConfigs."""


def describe_settings(resource_type: int, names: Iterable[str], settings: Sequence[str]) -> Request:
    """Build DescribeConfigs. Send it to any broker for a `TOPIC`, or to the `BROKER` itself."""
    resources = [(resource_type, name, list(settings)) for name in names]
    return Request("DescribeConfigs", guide.DESCRIBE_CONFIGS, resources, False, False)


def every_topic() -> Request:
    """Build Metadata for the live brokers and all topics that the principal may describe."""
    return Request("Metadata", guide.METADATA, None, False)


def list_groups() -> Request:
    """Build ListGroups for one broker, which omits groups the principal may not describe."""
    return Request("ListGroups", guide.LIST_GROUPS)
