"""Once a participant or log has opened, every failure to connect to it is temporary."""

from __future__ import annotations

import asyncio
import gc
import inspect
import re
import socket
import ssl
import struct
from contextlib import AsyncExitStack, asynccontextmanager, suppress
from contextvars import ContextVar
from unittest.mock import patch

import aiohttp
import httpx
import pytest
import requests
import trustme
from sqlalchemy import NullPool, create_engine, make_url, text
from sqlalchemy.ext.asyncio import AsyncSession, create_async_engine
from sqlalchemy.orm import Session

from syncpoint import Coordinator, LogUnavailable
from syncpoint.coordinator.log import open_log
from syncpoint.coordinator.stores.operations import Get
from syncpoint.http import Services
from syncpoint.mysql import MySQL
from syncpoint.participants.lra import client as lra
from syncpoint.postgres import PostgreSQL
from tests.support.closed_port import CLOSED_ADDRESS
from tests.support.marks import long
from tests.support.participants.http.services import SECRET, Payments, serving
from tests.support.proxy import Fault, Proxy
from tests.support.servers.clusters import STORES, shared_log
from tests.support.waiting import until


def postgres_error(sqlstate, message):
    fields = f"SFATAL\0C{sqlstate}\0M{message}\0\0".encode()
    return b"E" + struct.pack(">i", len(fields) + 4) + fields


def mysql_error(code, message, sequence=0):
    body = b"\xff" + struct.pack("<H", code) + message.encode()
    return len(body).to_bytes(3, "little") + bytes([sequence]) + body


REPLIES = {
    "closed": b"",
    "cut": b"HT",  # shorter than the header of any protocol
    "502": b"HTTP/1.1 502 Bad Gateway\r\nConnection: close\r\nContent-Length: 0\r\n\r\n",
    "postgres starting": postgres_error("57P03", "the database system is starting up"),
    "postgres full": postgres_error("53300", "sorry, too many clients already"),
    "mysql full": mysql_error(1040, "Too many connections"),
}
CLIENT = ContextVar("client")
NETWORK_FAULTS = ("refused", "unresolved", "reset", "closed", "cut")
FAULTS = {
    "postgres": (*NETWORK_FAULTS, "postgres starting", "postgres full"),
    "mysql": (*NETWORK_FAULTS, "mysql full"),
    "other": (*NETWORK_FAULTS, "502"),
}


class FailingProxy(Proxy):
    """A proxy that can fail new connections, and that ends TLS if it has a context."""

    fault = None
    tls = None
    server_speaks_first = False
    statement_error = None

    def _fault_of(self, data):
        if self.statement_error and b"@@log_bin" in data:  # the first query of a new session
            CLIENT.get().write(self.statement_error)
            return Fault.BLACK_HOLE
        return None

    async def _accept(self, reader, writer):
        CLIENT.set(writer)
        with suppress(OSError):
            if self.fault is None:
                if self.tls:
                    await writer.start_tls(self.tls)
                await super()._accept(reader, writer)
            elif self.fault in REPLIES:
                # PostgreSQL's requests for encryption have eight bytes.
                while not self.server_speaks_first and len(await reader.read(65536)) == 8:
                    writer.write(b"S" if self.fault == "cut" else b"N")
                writer.write(REPLIES[self.fault])
            else:
                linger = struct.pack("ii", 1, 0)
                writer.get_extra_info("socket").setsockopt(
                    socket.SOL_SOCKET, socket.SO_LINGER, linger
                )
        writer.close()

    @asynccontextmanager
    async def fail(self, fault):
        self.fault = fault
        if fault == "refused":
            self._listener.close()
        self.cut()
        try:
            yield
        finally:
            self.fault = None
            if fault == "refused":
                self._listener = await asyncio.start_server(self._accept, "127.0.0.1", self.port)


class Network(AsyncExitStack):
    def __init__(self):
        super().__init__()
        self.proxies = []

    async def route(self, url):
        """Return the URL with a proxy, addressed by name, in front of each server."""
        for port in re.findall(r"127\.0\.0\.1:(\d+)", url):
            proxy = await self.enter_async_context(FailingProxy(int(port)))
            proxy.server_speaks_first = url.startswith(("mysql", "mariadb"))
            self.proxies.append(proxy)
            url = url.replace(f"127.0.0.1:{port}", f"localhost:{proxy.port}")
        return url

    def require_tls(self, authority):
        for proxy in self.proxies:
            proxy.tls = ssl.create_default_context(ssl.Purpose.CLIENT_AUTH)
            authority.issue_cert("localhost").configure_cert(proxy.tls)

    @asynccontextmanager
    async def fail(self, fault):
        async with AsyncExitStack() as stack:
            if fault == "unresolved":  # psycopg2 resolves names in C, and is reset instead
                stack.enter_context(patch("socket.getaddrinfo", fail_to_resolve))
            for proxy in self.proxies:
                await stack.enter_async_context(proxy.fail(fault))
            yield


def fail_to_resolve(*args, **kwargs):
    raise socket.gaierror(socket.EAI_NONAME, "Name or service not known")


@pytest.fixture
async def network():
    async with Network() as network:
        yield network


# Each returns a participant, and a function that uses it in a transaction.


def use_database(network, cls, url, driver, style, **engine_changes):
    is_async = driver in ("psycopg_async", "asyncpg", "aiomysql", "asyncmy")
    create = create_async_engine if is_async else create_engine
    engine = create(
        make_url(url.replace("://", f"+{driver}://")).set(**engine_changes), poolclass=NullPool
    )
    participant = cls(
        "far",
        engine if style in ("engine", "auto") else url,
        auto_enlist="strict" if style == "auto" else False,
    )

    async def use():
        if style in ("url", "engine"):
            await (await participant.session()).execute(text("SELECT 1"))
            return
        session = await network.enter_async_context(AsyncSession(engine))
        if style == "enlist":
            await participant.enlist(session)
        await session.execute(text("SELECT 1"))

    def use_blocking():
        if style in ("url", "engine"):
            participant.blocking.session().execute(text("SELECT 1"))
            return
        session = network.enter_context(Session(engine))
        if style == "enlist":
            participant.blocking.enlist(session)
        session.execute(text("SELECT 1"))

    return participant, use if is_async else use_blocking


def use_service(url, client):
    participant = Services("far", url, secret=SECRET)

    async def use():
        if client == "aiohttp":
            session = aiohttp.ClientSession(middlewares=[participant.aiohttp_middleware()])
        else:
            session = httpx.AsyncClient(transport=participant.transport(), timeout=None)
        async with session:
            (await session.post(f"{url}/give?amount=1")).raise_for_status()

    def use_blocking():
        with requests.Session() as session:
            session.trust_env = False
            session.mount(url, participant.blocking.requests_adapter())
            session.post(f"{url}/give?amount=1").raise_for_status()

    return participant, use_blocking if client == "requests" else use


async def count_attempts(coordinator, use):
    """Run `use` with two attempts. Return the number of runs and the last error, if any."""
    runs = []

    @coordinator.transactional(attempts=2)
    async def run():
        runs.append(None)
        await use()

    @coordinator.transactional(attempts=2)
    def run_blocking():
        runs.append(None)
        use()

    call = run() if inspect.iscoroutinefunction(use) else asyncio.to_thread(run_blocking)
    (error,) = await asyncio.gather(call, return_exceptions=True)
    return len(runs), error


DRIVERS = {
    "postgres": ("psycopg", "psycopg_async", "psycopg2", "asyncpg"),
    "mysql": ("pymysql", "aiomysql", "asyncmy"),
}
CLIENTS = [
    *(
        (server, driver, style)
        for server, drivers in DRIVERS.items()
        for style in ("url", "engine", "enlist", "auto")
        for driver in (drivers[:2] if style == "url" else drivers)
    ),
    *(("http", client, "call") for client in ("httpx", "requests", "aiohttp")),
]
SAMPLE = {("asyncpg", "auto"), ("pymysql", "enlist"), ("httpx", "call"), ("requests", "call")}


async def create_client(network, request, log, server, driver, style):
    if server == "mysql":
        url = await network.route(request.getfixturevalue("mysql_database").url)
        return use_database(network, MySQL, url, driver, style)
    database = request.getfixturevalue("database")
    if server == "postgres":
        return use_database(network, PostgreSQL, await network.route(database), driver, style)
    payments = Payments(log, database)
    await network.enter_async_context(payments.coordinator)
    url = await network.route(await network.enter_async_context(serving(payments.app)))
    return use_service(url, driver)


@pytest.mark.parametrize(
    ("server", "driver", "style"), [case if case[1:] in SAMPLE else long(*case) for case in CLIENTS]
)
async def test_participant_is_tried_again(server, driver, style, network, request, tmp_path):
    log = f"sqlite:///{tmp_path}/log.db"
    participant, use = await create_client(network, request, log, server, driver, style)
    async with Coordinator(log, cluster="shop", participants=[participant]) as coordinator:
        assert await count_attempts(coordinator, use) == (1, None)
        for fault in FAULTS.get(server, FAULTS["other"]):
            async with network.fail(fault):
                runs, error = await count_attempts(coordinator, use)
            assert error is not None and runs == 2, (fault, error)
        assert await count_attempts(coordinator, use) == (1, None)


@pytest.mark.filterwarnings("ignore:unclosed <socket")  # PyMySQL, after a missing socket file
@pytest.mark.parametrize("server", ["postgres", "mysql"])
@pytest.mark.parametrize(("problem", "expected"), [("socket", 2), ("password", 1), ("database", 1)])
async def test_enlisted_engine_is_tried_again_unless_rejected(
    server, problem, expected, network, request, tmp_path
):
    if server == "mysql":
        url = request.getfixturevalue("mysql_database").url
        cls = MySQL
        socket_option = "unix_socket"
    else:
        url = request.getfixturevalue("database")
        cls = PostgreSQL
        socket_option = "host"
    change = (
        {"query": {socket_option: str(tmp_path / "gone")}}
        if problem == "socket"
        else {problem: "wrong"}
    )
    for driver in DRIVERS[server]:
        participant, use = use_database(network, cls, url, driver, "enlist", **change)
        async with Coordinator(
            f"memory:{driver}", cluster="shop", participants=[participant]
        ) as coordinator:
            runs, error = await count_attempts(coordinator, use)
        assert error is not None and runs == expected, (driver, error)
    gc.collect()


@pytest.mark.parametrize("client", ["httpx", "requests", "aiohttp"])
async def test_service_with_untrusted_certificate_is_not_tried_again(client, network):
    participant, use = use_service(await network.route(f"https://{CLOSED_ADDRESS}"), client)
    network.require_tls(trustme.CA())
    async with Coordinator("memory:", cluster="shop", participants=[participant]) as coordinator:
        runs, error = await count_attempts(coordinator, use)
    assert runs == 1 and "certificate verify failed" in f"{error} {error.__context__}"


@pytest.mark.parametrize("code", [1047, 9001])
async def test_mysql_that_accepts_logins_but_no_statements_is_tried_again(
    code, mysql_database, network
):
    participant, use = use_database(
        network, MySQL, await network.route(mysql_database.url), "aiomysql", "url"
    )
    (proxy,) = network.proxies
    async with Coordinator("memory:", cluster="shop", participants=[participant]) as coordinator:
        proxy.statement_error = mysql_error(code, "#08S01not ready", sequence=1)
        proxy.cut()
        runs, error = await count_attempts(coordinator, use)
    assert runs == 2 and "not ready" in str(error)


@pytest.mark.long
@pytest.mark.parametrize(
    ("store", "has_tls", "fault"),
    [
        (store, has_tls, fault)
        for store, has_tls in (*((store, False) for store in STORES), ("consul", True))
        for fault in FAULTS["postgres" if store in ("postgresql", "paxos") else "other"]
    ],
)
async def test_log_is_unavailable_and_recovers(store, has_tls, fault, network, request, tmp_path):
    url = await network.route(shared_log(store, request))
    if has_tls:
        authority = trustme.CA()
        authority.cert_pem.write_to_path(tmp_path / "ca.pem")
        network.require_tls(authority)
        url = f"{url.replace('://', 's://')}?ca={tmp_path}/ca.pem"
    log, _ = open_log(url)
    await log.open()
    network.push_async_callback(log.close)
    await log.set_metadata("name", "value")
    async with network.fail(fault):
        # Ask the client: the log raises this also for errors that the client has not retried.
        with pytest.raises(LogUnavailable):
            await log._client.get(Get(*log._store.layout.metadata))

    async def can_read():
        with suppress(LogUnavailable):
            return (await log.read_metadata())["name"] == "value"

    await until(can_read)


@pytest.mark.long
async def test_lra_start_is_repeated_after_a_connect_timeout(network):
    url = await network.enter_async_context(serving(None))
    client = lra.LRAClient((await network.route(url)).replace("http", "https"), "", {}, "")
    (proxy,) = network.proxies
    proxy.black_hole()
    with patch.object(lra, "TIMEOUT_SECONDS", 2), pytest.raises(lra.ActionRefused):
        await client.run(client.begin("trip", 0, None), delays=[0])
    await until(lambda: proxy.count(b"localhost") == 2)  # the name in each TLS ClientHello
