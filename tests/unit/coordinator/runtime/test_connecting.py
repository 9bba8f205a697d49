"""A connection attempt outlasts its request, without delaying later requests or leaking."""

from __future__ import annotations

import asyncio
from contextlib import suppress

import pytest

from syncpoint.coordinator.runtime.connecting import UNCLAIMED_SECONDS, Connector
from tests.support.virtual_time import virtual_clock

pytestmark = virtual_clock


class Server:
    def __init__(self):
        self.login_seconds = 3.5
        self.error = None
        self.logins = 0
        self.connections = set()
        self.connector = Connector(self.log_in, self.connections.remove)

    async def log_in(self):
        self.logins += 1
        try:
            await asyncio.sleep(self.login_seconds)
        finally:
            self.logins -= 1
        if self.error:
            raise self.error
        connection = object()
        self.connections.add(connection)
        return connection

    async def request(self):
        with suppress(TimeoutError):
            return await self.connector.connect(1)


async def test_slow_login_serves_one_later_request():
    server = Server()
    for _ in range(3):
        assert not any(await asyncio.gather(*(server.request() for _ in range(5))))
        await asyncio.sleep(0.01)
        assert server.logins == 1
    (connection,) = filter(None, await asyncio.gather(server.request(), server.request()))
    await asyncio.sleep(2 * UNCLAIMED_SECONDS)
    assert server.connections == {connection}


async def test_cancelled_request_leaves_its_connection_to_the_next():
    server = Server()
    with pytest.raises(TimeoutError):
        await asyncio.wait_for(server.connector.connect(), 1)
    await asyncio.sleep(10)
    assert await server.request() in server.connections


async def test_silent_attempt_does_not_delay_the_next_request():
    server = Server()
    assert await server.request() is None
    server.login_seconds = 0
    assert await server.connector.connect(0.01)
    await asyncio.sleep(0.01)
    assert server.logins == 0


async def test_slow_rejection_reaches_a_later_request():
    server = Server()
    server.error = PermissionError("wrong password")
    with pytest.raises(PermissionError):
        for _ in range(4):
            await server.request()
    server.connector.reset()


@pytest.mark.parametrize("seconds", [0.5, 2, 4], ids=["waiting", "abandoned", "unclaimed"])
async def test_reset_leaves_no_connection(seconds):
    server = Server()
    request = asyncio.create_task(server.request())
    await asyncio.sleep(seconds)
    server.connector.reset()
    await request
    await asyncio.sleep(0.01)
    assert not server.logins
    assert not server.connections
