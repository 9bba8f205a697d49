"""A Kafka participant does not open on a release of aiokafka that lacks a private name."""

from __future__ import annotations

import aiokafka
import pytest
from aiokafka.conn import AIOKafkaConnection
from aiokafka.consumer.group_coordinator import GroupCoordinator
from aiokafka.errors import GroupLoadInProgressError, KafkaError

from syncpoint import ConfigurationError, Coordinator
from syncpoint.kafka import Kafka
from syncpoint.participants.kafka.client import aiokafka_compat
from tests.support.renaming import rename


def test_installed_release_is_accepted():
    assert aiokafka_compat.verify.__wrapped__() is None


@pytest.mark.parametrize(
    ("cls", "name"),
    [
        (AIOKafkaConnection, "_writer"),
        (AIOKafkaConnection, "_versions"),
        (aiokafka.AIOKafkaConsumer, "_group_id"),
        (aiokafka.AIOKafkaConsumer, "_group_instance_id"),
        (aiokafka.AIOKafkaConsumer, "_coordinator"),
        (aiokafka.AIOKafkaConsumer, "_client"),
        (GroupCoordinator, "generation"),
        (GroupCoordinator, "member_id"),
    ],
)
async def test_missing_name_is_reported_at_open(monkeypatch, unused_tcp_port, cls, name):
    rename(monkeypatch, cls, name)
    aiokafka_compat.verify.cache_clear()
    events = Kafka("events", f"127.0.0.1:{unused_tcp_port}", mode="prepared")
    message = rf"aiokafka {aiokafka.__version__} .*\.{name}\. Fix: .*pip install"
    with pytest.raises(ConfigurationError, match=message):
        async with Coordinator("memory:", cluster="shop", participants=[events]):
            pass


def test_wrapped_heartbeat_error_is_unwrapped():
    wrapper = KafkaError(f"Unexpected exception in heartbeat task: {GroupLoadInProgressError()!r}")
    assert isinstance(aiokafka_compat.unwrap_error(wrapper), GroupLoadInProgressError)
    other = KafkaError("Unexpected error during coordination ValueError()")
    assert aiokafka_compat.unwrap_error(other) is other
