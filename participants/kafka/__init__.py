"""Kafka as a transaction participant. `participants.kafka.embedded` runs brokers for tests."""

from __future__ import annotations

from syncpoint.coordinator.extras import requires_extra

with requires_extra("kafka"):
    from syncpoint.participants.kafka.cluster import KafkaUnavailable
    from syncpoint.participants.kafka.consuming import Consumer
    from syncpoint.participants.kafka.participant import Kafka
    from syncpoint.participants.kafka.relay import Relay

__all__ = ["Consumer", "Kafka", "KafkaUnavailable", "Relay"]
