"""An adapter of the application may have an attribute `outbox` that is not Kafka's."""

from __future__ import annotations

import pytest

from syncpoint import ConfigurationError, Coordinator
from syncpoint._operations.admin.consumer_watch import ConsumerWatch
from syncpoint._operations.admin.due import measure_schedules_and_outboxes
from syncpoint._operations.admin.find import find
from syncpoint._operations.cli.outbox import _find_outbox
from syncpoint.testing import Memory


class Mailer(Memory):
    outbox = ("a message",)


@pytest.fixture
async def coordinator():
    async with Coordinator("memory:", cluster="shop", participants=[Mailer("mail")]) as opened:
        yield opened


async def test_search_ignores_it(coordinator):
    found = await find(coordinator, "order-1", [])
    assert (found.matches, found.incomplete) == ([], [])


async def test_monitoring_ignores_it(coordinator):
    assert await measure_schedules_and_outboxes(coordinator) == []
    assert ConsumerWatch(coordinator).outboxes == {}


async def test_outbox_commands_reject_it(coordinator):
    with pytest.raises(ConfigurationError, match="'mail' has no outbox"):
        _find_outbox(coordinator, "mail")
