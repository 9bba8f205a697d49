"""Kafka as a participant."""

from __future__ import annotations

from tests.integration.kafka.test_kafka_participant import *  # noqa: F403
