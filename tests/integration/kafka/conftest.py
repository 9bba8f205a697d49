"""Fixtures that the Kafka tests share."""

from __future__ import annotations

from collections.abc import Iterator

import pytest

from tests.support.participants.kafka.relay_process import RelayForkServer


@pytest.fixture(scope="session")
def relays() -> Iterator[RelayForkServer]:
    with RelayForkServer() as relays:
        yield relays
