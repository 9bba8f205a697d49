"""The Kafka participant, transactional consumer and outbox relay. Requires `syncpoint[kafka]`."""

from __future__ import annotations

from syncpoint.participants.kafka import Consumer, Kafka, KafkaUnavailable, PositionLost, Relay

__all__ = ["Consumer", "Kafka", "KafkaUnavailable", "PositionLost", "Relay"]
