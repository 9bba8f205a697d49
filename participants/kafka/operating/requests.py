"""Admin requests that only `syncpoint check` and `syncpoint show` send."""

from __future__ import annotations

from collections.abc import Iterable, Sequence

from syncpoint.participants.kafka import guide
from syncpoint.participants.kafka.messages import KafkaRequest

TOPIC, BROKER = 2, 4
"""Resource types of DescribeConfigs."""


def describe_configs(
    resource_type: int, names: Iterable[str], settings: Sequence[str]
) -> KafkaRequest:
    """Build DescribeConfigs. Send it to any broker for a `TOPIC`, or to the `BROKER` itself."""
    resources = [(resource_type, name, list(settings)) for name in names]
    return KafkaRequest("DescribeConfigs", guide.DESCRIBE_CONFIGS, resources, False, False)


def all_topics_metadata() -> KafkaRequest:
    """Build Metadata for the live brokers and all topics that the principal may describe."""
    return KafkaRequest("Metadata", guide.METADATA, None, False)


def list_groups() -> KafkaRequest:
    """Build ListGroups for one broker, which omits groups the principal may not describe."""
    return KafkaRequest("ListGroups", guide.LIST_GROUPS)
