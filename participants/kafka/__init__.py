"""Kafka as a transaction participant. `participants.kafka.embedded` runs brokers for tests."""

from __future__ import annotations

from syncpoint.coordinator.errors import requires_extra

with requires_extra("kafka"):
    from .client.cluster import KafkaUnavailable
    from .consumer import Consumer, PositionLost
    from .participant import Kafka
    from .relay import Relay

__all__ = ["Consumer", "Kafka", "KafkaUnavailable", "PositionLost", "Relay"]
