"""A gRPC connection to a server that closes, resets, rejects, hangs or has small windows."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager

import pytest
from h2.config import H2Configuration
from h2.connection import H2Connection
from h2.errors import ErrorCodes
from h2.events import DataReceived, RequestReceived, StreamEnded, StreamReset
from h2.settings import SettingCodes

from syncpoint.coordinator.errors import LogUnavailable
from syncpoint.coordinator.stores.etcd.grpc import GrpcConnection
from syncpoint.coordinator.stores.etcd.messages import EtcdError, EtcdErrorKind
from tests.support.waiting import PATIENCE

METHOD = b"/etcdserverpb.KV/Txn"


class FakeGrpcServer(asyncio.Protocol):
    """HTTP/2 server that passes each complete request to `handler`, which echoes by default."""

    def __init__(self, settings: dict[SettingCodes | int, int]) -> None:
        self.h2 = H2Connection(H2Configuration(client_side=False, header_encoding=None))
        self.settings = settings
        self.bodies: dict[int, bytes] = {}
        self.headers: dict[bytes, bytes] = {}
        self.cancelled: list[int] = []
        self.handler: Callable[[int], None] = self.echo

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        assert isinstance(transport, asyncio.Transport)
        self.transport = transport
        self.h2.initiate_connection()
        self.h2.update_settings(self.settings)
        self.flush()

    def data_received(self, data: bytes) -> None:
        for event in self.h2.receive_data(data):
            match event:
                case RequestReceived(stream_id=stream, headers=headers):
                    self.bodies[stream], self.headers = b"", dict(headers)
                case DataReceived(stream_id=stream, data=content):
                    self.bodies[stream] += content
                    self.h2.acknowledge_received_data(event.flow_controlled_length, stream)
                case StreamEnded(stream_id=stream):
                    self.handler(stream)
                case StreamReset(stream_id=stream):
                    self.cancelled.append(stream)
        self.flush()

    def echo(self, stream: int) -> None:
        body = self.bodies[stream]
        self.h2.send_headers(stream, [(b":status", b"200")])
        for at in range(0, len(body), 16_000):
            self.h2.send_data(stream, body[at : at + 16_000], pad_length=at % 7 or None)
        self.h2.send_headers(stream, [(b"grpc-status", b"0")], end_stream=True)

    def keep_silent(self, stream: int) -> None:
        """Send no response."""

    def flush(self) -> None:
        self.transport.write(self.h2.data_to_send())


@asynccontextmanager
async def connected(**settings: int) -> AsyncIterator[tuple[GrpcConnection, FakeGrpcServer]]:
    """Connect to a fake server with the given HTTP/2 settings."""
    server = FakeGrpcServer({SettingCodes[name]: value for name, value in settings.items()})
    listener = await asyncio.get_running_loop().create_server(lambda: server, "127.0.0.1", 0)
    host, port = listener.sockets[0].getsockname()
    async with listener:
        connection = await GrpcConnection.connect(f"{host}:{port}", None)
        try:
            yield connection, server
        finally:
            connection.close()
            server.transport.close()


def deadline_in(seconds: float = PATIENCE) -> float:
    return asyncio.get_running_loop().time() + seconds


@pytest.mark.parametrize("window", [100, 65535, 1 << 20])
async def test_grpc_responses_match_requests(window: int) -> None:
    messages = [bytes([number]) * size for number, size in enumerate((0, 5, 16_379, 70_000, 9))]
    async with connected(INITIAL_WINDOW_SIZE=window) as (connection, server):
        calls = (connection.call(METHOD, message, deadline_in(), "a token") for message in messages)
        assert await asyncio.gather(*calls) == messages
        assert server.headers[b":path"] == METHOD
        assert server.headers[b"token"] == b"a token"


async def test_grpc_goaway_closes_connection() -> None:
    async with connected() as (connection, server):
        server.handler = lambda stream: server.h2.close_connection(additional_data=b"restarting")
        with pytest.raises(
            LogUnavailable, match="the server is closing the connection: restarting"
        ):
            await connection.call(METHOD, b"any", deadline_in())
        assert not connection.is_open


async def test_grpc_stream_reset_fails_only_its_call() -> None:
    async with connected() as (connection, server):
        server.handler = server.keep_silent
        first = asyncio.create_task(connection.call(METHOD, b"first", deadline_in()))
        await asyncio.sleep(0)
        server.handler = lambda stream: server.h2.reset_stream(stream, ErrorCodes.REFUSED_STREAM)
        with pytest.raises(LogUnavailable, match="reset the stream"):
            await connection.call(METHOD, b"second", deadline_in())
        server.handler = server.echo
        assert await connection.call(METHOD, b"third", deadline_in()) == b"third"
        first.cancel()


async def test_grpc_stream_limit_is_reported() -> None:
    async with connected(MAX_CONCURRENT_STREAMS=1) as (connection, server):
        server.handler = server.keep_silent
        first = asyncio.create_task(connection.call(METHOD, b"first", deadline_in()))
        await asyncio.sleep(0)
        with pytest.raises(LogUnavailable, match="accepts no more requests"):
            await connection.call(METHOD, b"second", deadline_in())
        first.cancel()
        await asyncio.gather(first, return_exceptions=True)
        server.handler = server.echo
        assert await connection.call(METHOD, b"third", deadline_in()) == b"third"
        assert server.cancelled == [1]


async def test_grpc_timeout_closes_only_silent_connection() -> None:
    async with connected() as (connection, server):
        await connection.call(METHOD, b"after this nothing is in transit", deadline_in())
        server.handler = server.keep_silent
        slow = asyncio.create_task(connection.call(METHOD, b"slow", deadline_in(0.1)))
        await asyncio.sleep(0)
        server.h2.ping(b"any data")
        connection.data_received(server.h2.data_to_send())  # directly, to precede the deadline
        with pytest.raises(LogUnavailable, match="in time"):
            await slow
        assert connection.is_open
        with pytest.raises(LogUnavailable, match="in time"):
            await connection.call(METHOD, b"silent", deadline_in(0.1))
        assert not connection.is_open


async def test_grpc_error_status_is_raised() -> None:
    def refuse(stream: int) -> None:
        headers = [
            (b":status", b"200"),
            (b"grpc-status", b"7"),
            (b"grpc-message", b"permission%20denied"),
        ]
        server.h2.send_headers(stream, headers, end_stream=True)

    async with connected() as (connection, server):
        server.handler = refuse
        with pytest.raises(EtcdError, match="permission denied") as caught:
            await connection.call(METHOD, b"any", deadline_in())
        assert caught.value.kind is EtcdErrorKind.PERMISSION_DENIED
