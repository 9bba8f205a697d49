"""Fixtures for consumers in mode `outbox`."""

from __future__ import annotations

from collections.abc import AsyncIterator

import pytest

from syncpoint.participants.kafka.embedded import Brokers
from tests.support.participants.kafka.consuming import ConsumedTopic, ConsumingService


@pytest.fixture
def orders(broker: Brokers, stock_database: str) -> ConsumedTopic:
    """A topic with one partition, and its tables on a default PostgreSQL."""
    return ConsumedTopic(broker, stock_database)


@pytest.fixture
async def service(orders: ConsumedTopic) -> AsyncIterator[ConsumingService]:
    """An open service for `orders`."""
    async with ConsumingService(orders) as service:
        yield service
