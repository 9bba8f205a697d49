"""Fixtures of the crash tests, with two dedicated servers that tests may kill and pause."""

from __future__ import annotations

from collections.abc import Iterator

import pytest

from syncpoint.participants.kafka.embedded import Brokers
from tests.crash.kafka_place import KafkaPlace
from tests.crash.nursery import Nursery
from tests.crash.place import Place, two_servers


@pytest.fixture(scope="session")
def place(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Place]:
    folder = tmp_path_factory.mktemp("crash")
    with two_servers() as servers, Nursery(folder) as nursery:
        yield Place(servers, nursery, folder)


@pytest.fixture(scope="session")
def kafka_place(place: Place, kafka_brokers: Brokers) -> KafkaPlace:
    return KafkaPlace(place, kafka_brokers)
