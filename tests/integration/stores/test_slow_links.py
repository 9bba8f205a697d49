"""Every log and participant works with default settings behind slow logins or long round trips."""

from __future__ import annotations

import asyncio
import re
from contextlib import AsyncExitStack, suppress

import httpx
import pytest

from syncpoint import Coordinator, LogUnavailable, TransactionAborted
from syncpoint._operations.admin.check import run_checks
from syncpoint._operations.cli.auditing import SHORT_TIMEOUT
from syncpoint._operations.cli.loader import try_with_log
from syncpoint._operations.server.health import HealthMonitor
from syncpoint.coordinator.embedded.process import free_ports
from syncpoint.coordinator.log.check import read_server_clocks
from syncpoint.http import Services
from syncpoint.kafka import Kafka
from syncpoint.mysql import MySQL
from syncpoint.participants.kafka.embedded import Brokers
from syncpoint.postgres import PostgreSQL
from syncpoint.testing import Memory, crash_at
from tests.support.coordinator.deadlock_detection import detects_deadlocks
from tests.support.marks import long
from tests.support.participants.http.services import SECRET, Payments, serving
from tests.support.participants.postgres.pooler import pooled
from tests.support.proxy import Proxy
from tests.support.servers.clusters import STORES, shared_log
from tests.support.servers.kafka import QUICK, new_topic, read_visible
from tests.support.servers.postgres import query
from tests.support.waiting import until

DELAYS = {"login": (3.0, 0.0), "distance": (0.15, 0.15)}
"""The seconds that are added to each connection, and to each request."""


class SlowProxy(Proxy):
    def __init__(self, server_port, delays):
        super().__init__(server_port)
        self._login_seconds, self._round_trip_seconds = delays
        self._logged_in = set()

    async def _delay(self, data):
        link = asyncio.current_task()
        seconds = self._round_trip_seconds + self._login_seconds * (link not in self._logged_in)
        self._logged_in.add(link)
        await asyncio.sleep(seconds)  # timing: the injected fault


class Network(AsyncExitStack):
    def __init__(self, delays):
        super().__init__()
        self._delays = delays
        self._proxies = []

    async def add_proxy(self, port):
        self._proxies.append(await self.enter_async_context(SlowProxy(port, self._delays)))
        return self._proxies[-1]

    async def route(self, url):
        """Return the URL with a slow proxy in front of each server."""
        port = re.compile(r"(?<=127\.0\.0\.1:)\d+")
        proxies = {each: await self.add_proxy(int(each)) for each in port.findall(url)}
        return port.sub(lambda match: str(proxies[match[0]].port), url)

    def cut(self):
        for proxy in self._proxies:
            proxy.cut()


@pytest.fixture
async def network(delay):
    async with Network(DELAYS[delay]) as network:
        yield network


# Each returns a participant, a function that writes to it, and one that counts the commits.


async def use_postgres(request, network, log):
    url = request.getfixturevalue("database")
    query(url, "DROP TABLE IF EXISTS visit; CREATE TABLE visit (id int)")
    participant = PostgreSQL("far", await network.route(url) if network else url)

    async def write():
        await (await participant.connection()).execute("INSERT INTO visit VALUES (1)")

    async def count():
        return len(query(url, "TABLE visit"))

    return participant, write, count


async def use_mysql(request, network, log):
    database = request.getfixturevalue("mysql_database")
    database.query("CREATE TABLE visit (id int)")
    participant = MySQL("far", await network.route(database.url))

    async def write():
        async with (await participant.connection()).cursor() as cursor:
            await cursor.execute("INSERT INTO visit VALUES (1)")

    async def count():
        return len(database.query("SELECT id FROM visit"))

    return participant, write, count


async def use_kafka(request, network, log):
    proxy = await network.add_proxy(0)
    brokers = await asyncio.to_thread(network.enter_context, ProxiedBroker(proxy))
    topic = await asyncio.to_thread(new_topic, brokers)
    # Bootstrap servers share the timeout of a request.
    servers = [await network.route(brokers.external_address) for _ in range(3)]
    participant = Kafka("far", servers, mode="prepared")

    async def count():
        return len(await read_visible(brokers.bootstrap_servers, topic))

    return participant, lambda: participant.send(topic, b"1"), count


class ProxiedBroker(Brokers):
    """A broker with a second listener, which advertises the address of a proxy."""

    def __init__(self, proxy):
        protocols = "BROKER:PLAINTEXT,CONTROLLER:PLAINTEXT,EXTERNAL:PLAINTEXT"
        super().__init__(settings={**QUICK, "listener.security.protocol.map": protocols})
        self._proxy = proxy

    def _configure(self):
        super()._configure()
        (port,) = free_ports(1)
        self._proxy.lead_to(port)
        self.external_address = f"127.0.0.1:{port}"
        properties = self[0]._directory / "properties"
        listeners = rf"\g<0>,EXTERNAL://{self.external_address}"
        text = re.sub(r"(?m)^listeners=.*", listeners, properties.read_text())
        advertised = f"BROKER://{self[0].address},EXTERNAL://127.0.0.1:{self._proxy.port}"
        properties.write_text(f"{text}advertised.listeners={advertised}\n")


async def use_service(request, network, log):
    database = request.getfixturevalue("database")
    query(database, "DROP TABLE IF EXISTS account")
    query(database, "CREATE TABLE account AS SELECT 'alice' AS id, 0 AS balance")
    payments = Payments(log, database)
    await network.enter_async_context(payments.coordinator)
    url = await network.route(await network.enter_async_context(serving(payments.app)))
    participant = Services("far", url, secret=SECRET)
    client = httpx.AsyncClient(transport=participant.transport(), base_url=url, timeout=None)
    await network.enter_async_context(client)

    async def count():
        return query(database, "SELECT balance FROM account")[0][0]

    return participant, lambda: client.post("/give?amount=1"), count


PARTICIPANTS = {
    "postgres": use_postgres,
    "mysql": use_mysql,
    "kafka": use_kafka,
    "http": use_service,
}
CASES = [
    (server, delay) if (server, delay) == ("postgres", "login") else long(server, delay)
    for server in (*STORES, *PARTICIPANTS)
    for delay in DELAYS
]


@pytest.mark.parametrize(("server", "delay"), CASES)
async def test_coordinator_reconnects_and_recovers(server, network, request, tmp_path):
    if server in STORES:
        log = await network.route(shared_log(server, request))
        participant, write, count = await use_postgres(request, None, log)
    else:
        log = f"sqlite:///{tmp_path}/log.db"
        participant, write, count = await PARTICIPANTS[server](request, network, log)
    other = Memory("other")
    coordinator = Coordinator(log, cluster="shop", participants=[participant, other])

    async def commit():
        async with coordinator.transaction():
            await write()
            await other.put("key", 1)

    async def try_commit():
        with suppress(LogUnavailable, TransactionAborted, httpx.TransportError):
            await commit()
            return True

    async def is_recovered():
        return await count() == 3

    async with coordinator:
        await commit()
        network.cut()
        await until(try_commit)
        assert await count() == 2
    # Closing completes the first commit, whose recovery could otherwise reach the crash point.
    async with coordinator, crash_at(coordinator, "decide:after"):
        await until(try_commit)
    async with coordinator:
        network.cut()
        await until(is_recovered)


@pytest.mark.long
@detects_deadlocks
@pytest.mark.parametrize("delay", DELAYS)
@pytest.mark.parametrize("server", ["postgres", "mysql"])
async def test_deadlock_is_detected(server, network, request):
    participant, write, _ = await PARTICIPANTS[server](request, network, "memory:")

    async def update():
        async with (await participant.connection()).cursor() as cursor:
            await cursor.execute("UPDATE visit SET id = id + 1")

    coordinator = Coordinator("memory:", cluster="shop", participants=[participant])
    await coordinator.open(sweep=False)  # a sweep would lend the detector its connection
    network.push_async_callback(coordinator.close)
    async with coordinator.transaction():
        await write()
    network.cut()
    with pytest.raises(TransactionAborted, match="deadlock"):
        async with coordinator.transaction():
            await update()
            async with coordinator.transaction(propagation="requires_new"):
                await update()


@pytest.mark.long
@pytest.mark.parametrize("delay", DELAYS)
async def test_command_reaches_log(network, request):
    log = shared_log("postgresql", request)
    async with Coordinator(log, cluster="shop") as coordinator:
        url = await network.route(log)
        problem = await asyncio.to_thread(
            try_with_log, url, lambda log: log.set_metadata("name", "value"), SHORT_TIMEOUT
        )
        assert not problem
        assert (await coordinator._require_engine().log.read_metadata())["name"] == "value"


@pytest.mark.long
@pytest.mark.parametrize("delay", DELAYS)
@pytest.mark.parametrize("server", ["postgresql", "etcd"])
async def test_clock_of_log_is_read(server, network, request):
    log = await network.route(shared_log(server, request))
    async with Coordinator(log, cluster="shop") as coordinator:
        assert await read_server_clocks(coordinator._require_engine().log.location)


@pytest.mark.long
@pytest.mark.parametrize("delay", DELAYS)
async def test_daemon_becomes_ready_after_reconnecting(network, request):
    log = await network.route(shared_log("postgresql", request))
    async with Coordinator(log, cluster="shop") as coordinator:
        monitor = HealthMonitor(coordinator)
        monitor.unready_reason = ""

        async def is_ready():
            return (await monitor.check()).ready

        network.cut()
        await until(is_ready)


@pytest.mark.long
@pytest.mark.parametrize("delay", ["login"])
async def test_check_does_not_mistake_slow_pooler_for_small_one(network, database):
    async with pooled(database, "session") as url:
        participant = PostgreSQL("far", await network.route(url))
        report = await run_checks(
            Coordinator("memory:", cluster="shop", participants=[participant])
        )
    findings = {finding.subject: finding for finding in report.participants[0].findings}
    assert "size is unknown" in findings["pooler size"].message
