"""An asyncio session with one ZooKeeper server."""

from __future__ import annotations

import asyncio
import ssl
import struct
from contextlib import suppress

from ...errors import ConfigurationError, LogUnavailable, one_line
from ..tls import explain_tls_error, is_misconfigured, tls_context
from ..url import split_endpoint
from . import messages
from .messages import ZooKeeperOperation
from .url import ZooKeeperURL

_SESSION_SECONDS = 10.0
_MAX_RESPONSE_BYTES = 1 << 30
_MAX_XID = 2**31 - 1
"""Request ids are signed 32-bit integers, and the negative ones are reserved."""
_REJECTION_CAUSES = (
    "it may have no quorum, have reached maxClientCnxns for this address, or need other TLS "
    "settings"
)


class SessionRefused(LogUnavailable):
    """The server closed the connection during the handshake, for example because it is behind."""


class ZooKeeperConnection:
    """A session with one server. `last_zxid` is the highest zxid that the server has reported."""

    def __init__(
        self, endpoint: str, reader: asyncio.StreamReader, writer: asyncio.StreamWriter
    ) -> None:
        self.endpoint = endpoint
        self.last_zxid = 0
        self._reader = reader
        self._writer = writer
        self._xid = 0
        self._pending: dict[int, asyncio.Future[tuple[int, bytes]]] = {}
        self._tasks: list[asyncio.Task[None]] = []
        self.failure = ""
        """The reason why the connection is closed; empty while it is open."""

    @classmethod
    async def open(
        cls, endpoint: str, url: ZooKeeperURL, last_zxid: int, seconds: float
    ) -> ZooKeeperConnection:
        """Connect and log in. A server that has not reached `last_zxid` closes the connection.

        Raises `LogUnavailable`, or `ConfigurationError` if the login is rejected.
        """
        host, port = split_endpoint(endpoint)
        try:
            async with asyncio.timeout(seconds):
                reader, writer = await asyncio.open_connection(
                    host, port, ssl=tls_context(url), limit=_MAX_RESPONSE_BYTES
                )
                self = cls(endpoint, reader, writer)
                try:
                    writer.write(messages.connect(last_zxid, int(_SESSION_SECONDS * 1000)))
                    response = await self._read_message()
                    if url.user is not None and url.password is not None:
                        writer.write(messages.log_in(url.user, url.password))
                        _, _, error = struct.unpack_from(">iqi", await self._read_message())
                        if error:
                            raise ConfigurationError(
                                f"ZooKeeper at {endpoint} refused the user and password of its URL"
                            )
                except BaseException:
                    writer.transport.abort()
                    raise
        except asyncio.IncompleteReadError as error:
            raise SessionRefused(
                f"ZooKeeper at {endpoint} has hung up: {_REJECTION_CAUSES}"
            ) from error
        except ConnectionResetError as error:
            message = f"ZooKeeper at {endpoint} has reset the connection: {_REJECTION_CAUSES}"
            raise SessionRefused(message) from error
        except (OSError, TimeoutError) as error:
            reason = one_line(error) or f"no answer within {seconds:.3g} s"
            if isinstance(error, ssl.SSLError) and is_misconfigured(error):
                reason = explain_tls_error(ZooKeeperURL, error)
            raise LogUnavailable(f"ZooKeeper at {endpoint} cannot be reached: {reason}") from error
        milliseconds: int = struct.unpack_from(">i", response, 4)[0]
        if milliseconds <= 0:
            self.close()
            raise LogUnavailable(f"ZooKeeper at {endpoint} has ended the session")
        loop = asyncio.get_running_loop()
        self._tasks = [
            loop.create_task(self._receive_loop()),
            loop.create_task(self._ping_loop(milliseconds / 3000)),
        ]
        return self

    def send(self, operation: ZooKeeperOperation) -> asyncio.Future[tuple[int, bytes]]:
        """Send a request, and return a future for its error code (0 for success) and response.

        If the future fails with `LogUnavailable`, the request may have been applied.
        """
        self._xid = self._xid % _MAX_XID + 1
        response: asyncio.Future[tuple[int, bytes]] = asyncio.get_running_loop().create_future()
        if self.failure:
            response.set_exception(LogUnavailable(self.failure))
            return response
        self._pending[self._xid] = response
        self._writer.write(messages.request(self._xid, operation))
        return response

    def close(self, reason: str = "is closed") -> None:
        """Close the connection, and fail all pending requests with `reason`."""
        self.failure = self.failure or f"the connection to ZooKeeper at {self.endpoint} {reason}"
        for task in self._tasks:
            task.cancel()
        self._writer.transport.abort()  # `close` would wait for a server that does not read
        pending, self._pending = self._pending, {}
        for response in pending.values():
            if not response.done():
                response.set_exception(LogUnavailable(self.failure))
                response.exception()  # mark it as retrieved, in case the caller has left

    async def _read_message(self) -> bytes:
        size: int = struct.unpack(">i", await self._reader.readexactly(4))[0]
        if not 0 <= size <= _MAX_RESPONSE_BYTES:
            raise ConfigurationError(
                f"the program at {self.endpoint} is not ZooKeeper: name the port of ZooKeeper for "
                f"clients, which is {ZooKeeperURL.port} by default"
            )
        return await self._reader.readexactly(size)

    async def _receive_loop(self) -> None:
        try:
            while True:
                message = await self._read_message()
                xid, zxid, error = struct.unpack_from(">iqi", message)
                if xid < 0:
                    continue  # response to a ping
                self.last_zxid = max(self.last_zxid, zxid)
                response = self._pending.pop(xid)
                if not response.done():
                    response.set_result((error, message[16:]))
        except asyncio.IncompleteReadError:
            self.close("was lost: it has hung up")
        except (OSError, ConfigurationError, KeyError) as error:
            self.close(f"was lost: {one_line(error)}")

    async def _ping_loop(self, seconds: float) -> None:
        with suppress(OSError):
            while True:
                await asyncio.sleep(seconds)
                self._writer.write(messages.ping())
