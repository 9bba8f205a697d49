"""Admin requests that only `syncpoint check` and `syncpoint show` send."""

from __future__ import annotations

from collections.abc import Iterable, Sequence

from ..client import schemas
from ..client.requests import KafkaRequest

TOPIC, BROKER = 2, 4
"""Resource types of DescribeConfigs."""


def describe_configs(
    resource_type: int, names: Iterable[str], settings: Sequence[str]
) -> KafkaRequest:
    """Build DescribeConfigs. Send it to any broker for a `TOPIC`, or to the `BROKER` itself."""
    resources = [(resource_type, name, list(settings)) for name in names]
    return KafkaRequest("DescribeConfigs", schemas.DESCRIBE_CONFIGS, resources, False, False)


def all_topics_metadata() -> KafkaRequest:
    """Build Metadata for the live brokers and all topics that the principal may describe."""
    return KafkaRequest("Metadata", schemas.METADATA, None, False)


def list_groups() -> KafkaRequest:
    """Build ListGroups for one broker, which omits groups the principal may not describe."""
    return KafkaRequest("ListGroups", schemas.LIST_GROUPS)
