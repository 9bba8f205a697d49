"""The embedded brokers of the tests and the demo: start, crash, restart and shutdown."""

from __future__ import annotations

import asyncio
import os
import signal
import subprocess
import sys
from pathlib import Path

import pytest
from aiokafka import AIOKafkaProducer

from syncpoint.coordinator.errors import ConfigurationError
from syncpoint.participants.kafka.embedded import Brokers
from tests.support.servers.kafka import (
    NewBrokers,
    new_topic,
    read_committed,
    read_visible,
    read_written,
    stable_offset_lag,
)
from tests.support.waiting import until_blocking

REPOSITORY = Path(__file__).parents[3]


async def send(brokers: Brokers, topic: str, *values: bytes) -> None:
    producer = AIOKafkaProducer(bootstrap_servers=brokers.bootstrap_servers, acks="all")
    await producer.start()
    try:
        for value in values:
            await producer.send_and_wait(topic, value)
    finally:
        await producer.stop()


async def values(brokers: Brokers, topic: str) -> list[bytes]:
    return [record.value for record in await read_committed(brokers.bootstrap_servers, topic)]


class TestOneBroker:
    async def test_paused_broker_responds_after_resume(self, broker: Brokers, topic: str) -> None:
        broker.pause()
        sending = asyncio.create_task(send(broker, topic, b"one"))
        # timing: a paused broker never responds
        done, _ = await asyncio.wait([sending], timeout=0.3)
        assert not done
        broker.resume()
        await sending
        assert await values(broker, topic) == [b"one"]

    def test_create_topic_passes_settings(self, broker: Brokers) -> None:
        with pytest.raises(ConfigurationError, match=r"cannot be created: .*retention\.ms"):
            new_topic(broker, retention_ms="long")
        name = new_topic(broker, 3, retention_ms=-1)
        with pytest.raises(ConfigurationError, match=f"'{name}' cannot be created: .*exists"):
            broker.create_topic(name)

    async def test_read_helpers_distinguish_open_committed_and_aborted_records(
        self, broker: Brokers
    ) -> None:
        servers, name = broker.bootstrap_servers, new_topic(broker, 2)
        producer = AIOKafkaProducer(bootstrap_servers=servers, transactional_id=name)
        await producer.start()
        try:
            async with producer.transaction():
                await producer.send_and_wait(name, b"kept", partition=0)
            await producer.begin_transaction()
            await producer.send_and_wait(name, b"dropped", partition=1)
            assert await stable_offset_lag(servers, name)
            assert [record.value for record in await read_visible(servers, name)] == [b"kept"]
            await producer.abort_transaction()
        finally:
            await producer.stop()
        assert [record.value for record in await read_committed(servers, name)] == [b"kept"]
        assert [record.value for record in await read_written(servers, name)] == [
            b"kept",
            b"dropped",
        ]


class TestFailures:
    def test_invalid_setting_reports_kafka_error(self, new_brokers: NewBrokers) -> None:
        with pytest.raises(ConfigurationError, match="Invalid value soon for") as caught:
            new_brokers(settings={"transaction.max.timeout.ms": "soon"})
        assert "\n" not in str(caught.value)

    @pytest.mark.long
    def test_startup_failure_reports_reason(self, new_brokers: NewBrokers) -> None:
        missing = {
            "listener.security.protocol.map": "BROKER:SSL,CONTROLLER:PLAINTEXT",
            "ssl.keystore.location": "/nowhere",
        }
        with pytest.raises(ConfigurationError, match=r"broker 1 ended: .*key store password"):
            new_brokers(settings=missing)

    def test_single_broker_cannot_start_before_cluster(self) -> None:
        with pytest.raises(ConfigurationError, match="start the whole cluster first"):
            Brokers()[0].start()


@pytest.mark.long
def test_brokers_exit_with_parent_process() -> None:
    program = (
        "from syncpoint.participants.kafka.embedded import Brokers\n"
        "brokers = Brokers().start()\n"
        "print(brokers[0].process_id, brokers[0]._directory, flush=True)\n"
        "input()\n"
    )
    owner = subprocess.Popen(
        [sys.executable, "-c", program],
        stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True, cwd=REPOSITORY,
    )  # fmt: skip
    try:
        assert owner.stdout is not None
        number, directory = owner.stdout.readline().split()
        os.kill(int(number), 0)
    finally:
        owner.send_signal(signal.SIGKILL)
        owner.communicate()
    until_blocking(lambda: not Path(directory).exists() and not _is_alive(int(number)))


def _is_alive(number: int) -> bool:
    try:
        os.kill(number, 0)
    except ProcessLookupError:
        return False
    return True
