"""The Kafka participant, transactional consumer and outbox relay. Requires `syncpoint[kafka]`."""

from __future__ import annotations

from syncpoint.participants.kafka import Consumer, Kafka, KafkaUnavailable, Relay

__all__ = ["Consumer", "Kafka", "KafkaUnavailable", "Relay"]
