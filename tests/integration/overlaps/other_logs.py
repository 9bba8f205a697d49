"""The logs other than PostgreSQL, with a client that is held between its requests."""

from __future__ import annotations

import asyncio
import math
import re
import threading
import time
from contextlib import AsyncExitStack, asynccontextmanager, closing, suppress
from types import SimpleNamespace

import apsw
import psycopg

from syncpoint.coordinator.log.sqlite import lock_file, writer
from syncpoint.coordinator.stores.evaluation import collect_access_set
from syncpoint.coordinator.stores.operations import Delete, Get, KVTransaction, Put
from tests.integration.overlaps.checker import LogUnderTest
from tests.integration.overlaps.client import Client

_PORT = re.compile(r"(?<=127\.0\.0\.1:)\d+")
_HAS_LOCK_WAIT = "SELECT count(*) > 0 FROM pg_locks WHERE NOT granted"


class RequestGate:
    """Proxies for a log's servers that pass a number of requests, and delay all later ones."""

    def __init__(self):
        self.is_holding = False
        self._remaining = math.inf
        self._released = asyncio.Event()
        self._links = set()

    @asynccontextmanager
    async def hold_after(self, requests):
        self._remaining = requests
        self._released = asyncio.Event()
        try:
            yield
        finally:
            self._remaining = math.inf
            self.is_holding = False
            self._released.set()

    @asynccontextmanager
    async def proxy(self, url):
        """Yield the URL of the same log through the proxies."""
        servers = {
            port: await asyncio.start_server(self._acceptor(int(port)), "127.0.0.1", 0)
            for port in _PORT.findall(url)
        }
        try:
            yield _PORT.sub(lambda port: str(servers[port[0]].sockets[0].getsockname()[1]), url)
        finally:
            for server in servers.values():
                server.close()
            await asyncio.gather(*self._links)

    def _acceptor(self, port):
        async def accept(client_reader, client_writer):
            self._links.add(asyncio.current_task())
            server_reader, server_writer = await asyncio.open_connection("127.0.0.1", port)
            await asyncio.gather(
                self._forward(client_reader, server_writer, is_request=True),
                self._forward(server_reader, client_writer, is_request=False),
            )

        return accept

    async def _forward(self, reader, writer, *, is_request):
        with closing(writer), suppress(OSError):
            while data := await reader.read(1 << 20):
                self._remaining -= is_request
                if is_request and self._remaining < 0:
                    self.is_holding = True
                    await self._released.wait()
                writer.write(data)


class SharedLogUnderTest(LogUnderTest):
    """A log in a key-value store. Hold point N is before the holder's request N."""

    def __init__(self, holder, contender, gate, databases):
        self.holder = holder
        self.contender = contender
        self._gate = gate
        self._databases = databases
        self._store = contender.log._client
        self._written = {contender.log.layout.horizon}
        for client in (holder, contender):
            store = client.log._client
            store.perform = self._note_written_keys(store.perform)
            store.perform_once = self._note_written_keys(store.perform_once)

    def _note_written_keys(self, perform):
        """Collect the keys for `read`, because ZooKeeper needs many requests to list all keys."""

        def perform_and_note(txn, **options):
            self._written |= collect_access_set(txn).written
            return perform(txn, **options)

        return perform_and_note

    async def read(self):
        found = await self._store.perform(KVTransaction(then=tuple(map(Get, self._written))))
        return {pair.key: pair.value for result in found.results for pair in result.pairs}

    async def restore(self, data):
        stored = await self.read()
        changes = [Delete(key) for key in stored.keys() - data.keys()]
        changes += [Put(key, value) for key, value in data.items() - stored.items()]
        if changes:
            await self._store.perform(KVTransaction(then=tuple(changes)))

    def hold(self, point):
        return self._gate.hold_after(point)

    async def is_held(self):
        return self._gate.is_holding

    async def is_blocked(self):
        for database in self._databases:
            if await (await database.execute(_HAS_LOCK_WAIT)).fetchone() == (True,):
                return True
        return False


@asynccontextmanager
async def open_shared_log(url, database_urls=()):
    """Yield a new log. Only the databases of a Paxos log have locks that a client can wait for."""
    gate = RequestGate()
    async with AsyncExitStack() as stack:
        enter = stack.enter_async_context
        databases = [
            await enter(await psycopg.AsyncConnection.connect(each, autocommit=True))
            for each in database_urls
        ]
        contender = await enter(Client(url, "contender"))
        holder = await enter(Client(await enter(gate.proxy(url)), "holder"))
        yield SharedLogUnderTest(holder, contender, gate, databases)


class SQLiteUnderTest(LogUnderTest):
    """An SQLite log. Hold point N is before the holder's statement N, or inside its freeze."""

    def __init__(self, holder, contender, monkeypatch):
        self.holder = holder
        self.contender = contender
        self._admin = apsw.Connection(str(holder.log.path))
        self._remaining = math.inf
        self._is_holding = False
        self._has_waited = False
        self._released = threading.Event()
        holder.log._batcher.writer._connection.exec_trace = self._before_statement
        holder.operations.while_frozen = lambda: asyncio.to_thread(self._before_statement)
        # A writer polls for the file lock, and for the end of a freeze.
        clock = SimpleNamespace(**{**vars(time), "sleep": self._sleep})
        monkeypatch.setattr(lock_file, "time", clock)

    def close(self):
        self._admin.close()

    def _before_statement(self, *_):
        self._remaining -= 1
        if self._remaining < 0:
            self._is_holding = True
            self._released.wait()
        return True

    def _sleep(self, seconds):
        self._has_waited = True
        time.sleep(seconds)  # timing: the pause of the product's own polling

    def _list_tables(self):
        tables = self._admin.execute("SELECT name FROM sqlite_schema WHERE type = 'table'")
        return [name for (name,) in tables]

    async def read(self):
        return {
            table: set(self._admin.execute(f"SELECT * FROM {table}"))
            for table in self._list_tables()
        }

    async def restore(self, data):
        self._admin.config(apsw.SQLITE_DBCONFIG_ENABLE_TRIGGER, 0)
        self._admin.pragma("synchronous", "off")
        with self._admin:
            for table in self._list_tables():
                self._admin.execute(f"DELETE FROM {table}")
                for row in data.get(table, ()):
                    marks = ", ".join("?" * len(row))
                    self._admin.execute(f"INSERT INTO {table} VALUES ({marks})", row)

    @asynccontextmanager
    async def hold(self, point):
        self._remaining = point
        self._has_waited = False
        self._released = threading.Event()
        try:
            yield
        finally:
            self._remaining = math.inf
            self._is_holding = False
            self._released.set()

    async def is_held(self):
        return self._is_holding

    async def is_blocked(self):
        return self._has_waited


@asynccontextmanager
async def open_sqlite(path, monkeypatch):
    """Yield a new log whose clients have separate writers, as two processes do."""
    url = f"sqlite:///{path}"
    async with Client(url, "holder") as holder:
        del writer._writers[holder.log.path]
        async with Client(url, "contender") as contender:
            with closing(SQLiteUnderTest(holder, contender, monkeypatch)) as log:
                yield log
