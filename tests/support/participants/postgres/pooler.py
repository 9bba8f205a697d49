"""A minimal connection pooler.

`Pooler` behaves like pgbouncer on the wire: it performs each client's handshake itself, with an
invented process id, and assigns it a server session for one transaction or for the whole
connection.
"""

from __future__ import annotations

import asyncio
import os
import socket
import struct
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, suppress

import psycopg
from psycopg.pq import PGconn

PROTOCOL_3 = 3 << 16
PARAMETERS = ("server_version", "client_encoding", "standard_conforming_strings", "TimeZone")
IDLE = b"I"


class Pooler:
    """Listens on 127.0.0.1 for one database."""

    def __init__(self, url: str, mode: str) -> None:
        self.port = 0
        self._conninfo = url.encode()
        self._shares = mode == "transaction"
        self._sessions: list[_Session] = []
        self._clients: set[asyncio.Task[None]] = set()

    async def serve(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        task = asyncio.current_task()
        assert task is not None
        self._clients.add(task)
        with suppress(asyncio.IncompleteReadError, ConnectionError, asyncio.CancelledError):
            await self._serve(reader, writer)
        writer.close()

    async def close(self) -> None:
        for task in self._clients:
            task.cancel()
        await asyncio.gather(*self._clients)
        for session in self._sessions:
            session.close()

    async def _serve(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        while await _startup(reader) != PROTOCOL_3:
            writer.write(b"N")  # no encryption
        if not self._sessions or not self._shares:
            self._sessions.append(await _Session.open(self._conninfo))
        session = self._sessions[-1]
        writer.write(session.greeting(process_id=len(self._clients)))
        while (kind := await reader.readexactly(1)) != b"X":
            async with session.lock:
                while (
                    await session.forward_request(kind + await _read_body(reader), writer) != IDLE
                ):
                    kind = await reader.readexactly(1)


class _Session:
    """One connection of the pooler to the server."""

    def __init__(self, pgconn: PGconn) -> None:
        self.lock = asyncio.Lock()
        self._pgconn = pgconn
        self._parameters = {
            name: pgconn.parameter_status(name.encode()) or b"" for name in PARAMETERS
        }
        self._reader: asyncio.StreamReader
        self._writer: asyncio.StreamWriter

    @classmethod
    async def open(cls, conninfo: bytes) -> _Session:
        session = cls(PGconn.connect(conninfo))
        assert session._pgconn.error_message == b""
        wire = socket.socket(fileno=os.dup(session._pgconn.socket))
        session._reader, session._writer = await asyncio.open_connection(sock=wire)
        return session

    def greeting(self, process_id: int) -> bytes:
        messages = [_message(b"R", struct.pack("!i", 0))]
        for name, value in self._parameters.items():
            messages.append(_message(b"S", name.encode() + b"\0" + value + b"\0"))
        messages.append(_message(b"K", struct.pack("!ii", process_id, 4711)))
        return b"".join([*messages, _message(b"Z", IDLE)])

    async def forward_request(self, request: bytes, client: asyncio.StreamWriter) -> bytes:
        """Forward a request, relay the server's responses and return the transaction status."""
        self._writer.write(request)
        if request[:1] not in b"QS":
            return b""  # the server responds at the Sync
        while True:
            kind, rest = await self._reader.readexactly(1), await _read_body(self._reader)
            client.write(kind + rest)
            if kind == b"Z":
                return rest[-1:]

    def close(self) -> None:
        self._writer.close()
        self._pgconn.finish()


async def _startup(reader: asyncio.StreamReader) -> int:
    (length,) = struct.unpack("!i", await reader.readexactly(4))
    body = await reader.readexactly(length - 4)
    code: int = struct.unpack("!i", body[:4])[0]
    return code


async def _read_body(reader: asyncio.StreamReader) -> bytes:
    """A message after its first byte, with its length."""
    head = await reader.readexactly(4)
    return head + await reader.readexactly(struct.unpack("!i", head)[0] - 4)


def _message(kind: bytes, body: bytes) -> bytes:
    return kind + struct.pack("!i", len(body) + 4) + body


@asynccontextmanager
async def pooled(url: str, mode: str) -> AsyncIterator[str]:
    """The url of the database through a pooler."""
    pooler = Pooler(url, mode)
    listener = await asyncio.start_server(pooler.serve, "127.0.0.1", 0)
    parts = psycopg.conninfo.conninfo_to_dict(url)
    port = listener.sockets[0].getsockname()[1]
    try:
        yield f"postgresql://app@127.0.0.1:{port}/{parts['dbname']}"
    finally:
        listener.close()
        await pooler.close()
