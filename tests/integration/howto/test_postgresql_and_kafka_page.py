"""The guide's own code and commands, as an ordinary owner of a database that cannot prepare."""

from __future__ import annotations

import asyncio
import json
import os
import re
import shlex
import socket
import subprocess
import sys
import tomllib
from collections.abc import Iterator
from contextlib import ExitStack
from pathlib import Path

import httpx
import psycopg
import pytest

from syncpoint.coordinator.log import open_log
from syncpoint.participants.kafka.embedded import Brokers
from syncpoint.participants.postgres.embedded import EmbeddedServer
from tests.integration.howto import page
from tests.integration.howto.orm_services import rewrite_service
from tests.integration.howto.serving import ROOT, TIMEOUT, kill_all
from tests.support.closed_port import CLOSED_ADDRESS
from tests.support.participants.postgres.private_server import PrivateServer
from tests.support.servers.kafka import NewBrokers, read_committed, read_visible
from tests.support.servers.pgbouncer import Pgbouncer
from tests.support.servers.postgres import query
from tests.support.servers.replicas import restart_on_next_timeline
from tests.support.servers.stock_postgres import create_owned_database
from tests.support.waiting import until

TEXT = page.guide("postgresql-and-kafka")
[INSTALL, *EXPORTS], [_, *CREATE_TABLES, _], SETUP, [WEB, RELAY, WORKER], [CURL], [PYTEST] = map(
    str.splitlines, page.blocks(TEXT, "sh")
)
[[SHOW_INVOICES, INVOICE]] = map(str.splitlines, page.blocks(TEXT, "console"))
[WEB_WITH_HEALTH] = re.findall(r"`(uvicorn health:\w+)`", TEXT)
FILES = dict(page.snippets(TEXT))
BLOCKED = """
SELECT 1 FROM pg_stat_activity JOIN pg_locks USING (pid)
 WHERE usename = user AND wait_event_type = 'Lock' AND relation = 'orders'::regclass"""


class Reader:
    """Follows the guide in a directory, with its own addresses."""

    def __init__(self, directory: Path, url: str, billing_url: str, stack: ExitStack) -> None:
        self.directory, self.url, self.stack = directory, url, stack
        self.billing_url = billing_url
        self.listener = stack.enter_context(socket.create_server(("127.0.0.1", 0)))

    def set_up(self, brokers: Brokers, topic: str) -> None:
        self.servers, self.topic = brokers.bootstrap_servers, topic
        names = [re.split("[ =]", line)[1] for line in EXPORTS]
        self.variables = dict(zip(names, (self.url, self.billing_url, self.servers), strict=True))
        for file, code in FILES.items():
            (self.directory / file).write_text(code)
        assert self.start("python -c", "\n".join(CREATE_TABLES)).wait(TIMEOUT) == 0

    def start(self, command: str, *arguments: str) -> subprocess.Popen[bytes]:
        program, *words = shlex.split(command)
        process = subprocess.Popen(
            [Path(sys.executable).with_name(program), *words, *arguments],
            cwd=self.directory,
            env=os.environ | self.variables,
            pass_fds=[self.listener.fileno()],
        )
        self.stack.callback(kill_all, process)
        return process

    def start_web(self) -> subprocess.Popen[bytes]:
        return self.start(WEB, f"--fd={self.listener.fileno()}")

    async def order(self, id: str, quantity: int) -> httpx.Response:
        """Send the guide's request. The kernel queues it until a server is up."""
        _, _, method, url = shlex.split(CURL)
        url = url.replace("42?quantity=3", f"{id}?quantity={quantity}")
        url = url.replace(":8000/", f":{self.listener.getsockname()[1]}/")
        async with httpx.AsyncClient(timeout=TIMEOUT, trust_env=False) as client:
            return await client.request(method, url)

    async def check_health(self) -> int:
        url = f"http://127.0.0.1:{self.listener.getsockname()[1]}/healthz"
        async with httpx.AsyncClient(timeout=TIMEOUT, trust_env=False) as client:
            return (await client.get(url)).status_code

    async def assert_orders(self, **orders: int) -> None:
        """Assert that both tables and the topic have exactly these orders."""
        await until(lambda: not query(self.url, "SELECT 1 FROM syncpoint_outbox"), timeout=TIMEOUT)
        records = await read_committed(self.servers, self.topic)
        sent = [(record.key.decode(), json.loads(record.value)["quantity"]) for record in records]
        assert sent == list(orders.items())
        assert query(self.url, "SELECT * FROM orders ORDER BY id") == list(orders.items())
        invoices = [(id, 10 * quantity) for id, quantity in orders.items()]
        select = "SELECT * FROM invoices ORDER BY id"
        await until(lambda: query(self.billing_url, select) == invoices, timeout=TIMEOUT)


@pytest.fixture
def reader(stock_server: EmbeddedServer, tmp_path: Path) -> Iterator[Reader]:
    shop, billing = (create_owned_database(stock_server) for _ in range(2))
    with ExitStack() as stack:
        yield Reader(tmp_path, shop, billing, stack)


@pytest.fixture
def brokers(new_brokers: NewBrokers) -> Brokers:
    """A broker with Kafka's default limit for transactions."""
    return new_brokers(settings={"transaction.max.timeout.ms": "900000"})


def test_services_have_at_most_60_lines() -> None:
    assert len((FILES["shop.py"] + FILES["billing.py"]).splitlines()) <= 60


def test_testing_guide_quotes_the_tests() -> None:
    name = "test_services.py"
    assert dict(page.snippets(page.guide("testing")))[name] in FILES[name]


def test_install_command_names_existing_extras() -> None:
    project = tomllib.loads((ROOT / "pyproject.toml").read_text("utf-8"))["project"]
    [extras] = re.findall(r"syncpoint\[(.*)\]", INSTALL)
    assert set(extras.split(",")) <= project["optional-dependencies"].keys()


async def test_order_commits_with_its_record_or_not_at_all(
    reader: Reader, brokers: Brokers, capfd: pytest.CaptureFixture[str]
) -> None:
    reader.set_up(brokers, brokers.create_topic("orders"))
    for command in SETUP:
        assert reader.start(command).wait(TIMEOUT) == 0
    reader.start(WORKER)
    web = reader.start_web()
    for _ in range(2):
        assert (await reader.order("a", 3)).json() == {"order": "a"}
    assert (await reader.order("b", 0)).status_code == 500
    assert query(reader.url, "SELECT key FROM syncpoint_outbox") == [(b"a",)]
    reader.start(RELAY)
    await reader.assert_orders(a=3)
    assert reader.start(SHOW_INVOICES.removeprefix("$ ")).wait(TIMEOUT) == 0
    assert INVOICE.replace("42", "a") in capfd.readouterr().out

    # The request waits between its two writes.
    with psycopg.connect(reader.url) as conn:
        conn.execute("LOCK syncpoint_outbox IN SHARE MODE")
        request = asyncio.create_task(reader.order("c", 5))
        await until(lambda: query(reader.url, BLOCKED))
        kill_all(web)
        with pytest.raises(httpx.TransportError):
            await request
    reader.variables["KAFKA_SERVERS"] = CLOSED_ADDRESS
    assert reader.start(PYTEST).wait(TIMEOUT) == 0
    await reader.assert_orders(a=3)


@pytest.mark.parametrize("library", ["psycopg", "sqlalchemy", "django"])
@pytest.mark.long
async def test_services_work_through_pgbouncer_in_transaction_mode(
    reader: Reader, brokers: Brokers, library: str
) -> None:
    reader.set_up(brokers, brokers.create_topic("orders"))
    if library != "psycopg":
        for name in ("shop", "billing"):
            code = rewrite_service(name, FILES[f"{name}.py"], library)
            (reader.directory / f"{name}.py").write_text(code)
    # No session state survives a transaction, as if each had another server connection.
    settings = {"pool_mode": "transaction", "server_reset_query_always": "1"}
    pooler = reader.stack.enter_context(Pgbouncer([reader.url, reader.billing_url], settings))
    reader.variables["SHOP_URL"], reader.variables["BILLING_URL"] = pooler.urls
    for command in SETUP:
        assert reader.start(command).wait(TIMEOUT) == 0
    processes = [reader.start(WORKER), reader.start(RELAY), reader.start_web()]
    orders = {id: number for number, id in enumerate("abcdefgh", 1)}  # psycopg prepares the sixth
    for id, quantity in [*orders.items()] * 2:
        assert (await reader.order(id, quantity)).json() == {"order": id}
    assert (await reader.order("z", 0)).status_code == 500
    await reader.assert_orders(**orders)
    assert [process.poll() for process in processes] == [None] * 3


@pytest.mark.long
async def test_processes_follow_a_switchover_and_ask_for_a_restart_after_a_restore(
    tmp_path: Path, brokers: Brokers, capfd: pytest.CaptureFixture[str]
) -> None:
    with PrivateServer(max_prepared_transactions=0) as server, ExitStack() as stack:
        shop, billing = (create_owned_database(server) for _ in range(2))
        reader = Reader(tmp_path, f"{shop}?sslmode=disable", billing, stack)
        reader.set_up(brokers, brokers.create_topic("orders"))
        for command in SETUP[:2]:
            assert reader.start(command).wait(TIMEOUT) == 0
        reader.start(WEB_WITH_HEALTH, f"--fd={reader.listener.fileno()}")
        relay = reader.start(RELAY)
        consumer = reader.start(WORKER)
        assert (await reader.order("a", 3)).status_code == 200
        await reader.assert_orders(a=3)

        await asyncio.to_thread(server.stop)
        assert await reader.check_health() == 200  # a restart would not end an outage
        await asyncio.to_thread(restart_on_next_timeline, server)

        async def is_accepted() -> bool:
            return (await reader.order("b", 4)).status_code == 200

        async def is_unhealthy() -> bool:
            await reader.order("c", 5)
            return await reader.check_health() == 503

        await until(is_accepted, timeout=TIMEOUT)
        await reader.assert_orders(a=3, b=4)
        assert (await reader.check_health(), relay.poll(), consumer.poll()) == (200, None, None)

        await open_log(shop)[0].mark_restored()
        await until(is_unhealthy, timeout=TIMEOUT)
        assert await asyncio.to_thread(relay.wait, TIMEOUT) == 1
        assert "this process cannot continue" in capfd.readouterr().err
        assert consumer.poll() is None  # it has another log


@pytest.mark.long
async def test_service_and_relay_survive_kills_on_default_broker(
    reader: Reader, brokers: Brokers
) -> None:
    reader.set_up(brokers, brokers.create_topic("orders"))
    for command in SETUP:
        assert reader.start(command).wait(TIMEOUT) == 0

    # The relay dies after it has published the record, and before it deletes the row.
    with psycopg.connect(reader.url) as conn:
        conn.execute("CREATE TABLE pin (id bigint)")
        conn.execute(
            "CREATE FUNCTION pin() RETURNS trigger LANGUAGE plpgsql "
            "AS 'BEGIN PERFORM FROM pin; RETURN OLD; END';"
            "CREATE TRIGGER pin BEFORE DELETE ON syncpoint_outbox "
            "FOR EACH ROW EXECUTE FUNCTION pin()"
        )
        conn.commit()
        conn.execute("LOCK pin")
        web = reader.start_web()
        assert (await reader.order("a", 3)).status_code == 200
        relay = reader.start(RELAY)
        await until(lambda: read_visible(reader.servers, "orders"))
        kill_all(relay)
        kill_all(web)

    brokers.stop()
    reader.start_web()
    assert (await reader.order("a", 3)).json() == {"order": "a"}
    assert (await reader.order("b", 4)).status_code == 200
    brokers.start()
    processes = [reader.start(RELAY), reader.start(WORKER)]
    await reader.assert_orders(a=3, b=4)
    assert [process.poll() for process in processes] == [None, None]
