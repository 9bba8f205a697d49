"""The guide's own code and commands, as an ordinary owner of a database that cannot prepare."""

from __future__ import annotations

import asyncio
import os
import re
import runpy
import secrets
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
from sqlalchemy import make_url

from syncpoint.kafka import Relay
from syncpoint.participants.kafka.embedded import Brokers
from syncpoint.participants.postgres.embedded import EmbeddedServer
from tests.integration.howto import page
from tests.integration.howto.serving import ROOT, TIMEOUT, kill_all
from tests.support.servers.kafka import NewBrokers, read_committed, read_visible
from tests.support.servers.postgres import query
from tests.support.waiting import until

TEXT = page.guide("postgresql-and-kafka")
[INSTALL, *EXPORTS], SETUP, [WEB, RELAY], [CURL] = map(str.splitlines, page.blocks(TEXT, "sh"))
BLOCKED = "SELECT 1 FROM pg_stat_activity WHERE usename = user AND wait_event_type = 'Lock'"


class Reader:
    """Follows the guide in a directory, with its own addresses and topic name."""

    def __init__(self, directory: Path, url: str, stack: ExitStack) -> None:
        self.directory, self.url, self.stack = directory, url, stack
        self.listener = stack.enter_context(socket.create_server(("127.0.0.1", 0)))

    def set_up(self, brokers: Brokers, topic: str) -> None:
        self.servers, self.topic = brokers.bootstrap_servers, topic
        names = [re.split("[ =]", line)[1] for line in EXPORTS]
        self.variables = dict(zip(names, (self.url, self.servers), strict=True))
        [(file, code)] = page.snippets(TEXT)
        (self.directory / file).write_text(code.replace('send("orders"', f'send("{topic}"'))
        with psycopg.connect(self.url) as conn:
            conn.execute(*page.blocks(TEXT, "sql"))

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

    async def assert_orders(self, **orders: int) -> None:
        """Assert that the table and the topic have exactly these orders."""
        await until(lambda: not query(self.url, "SELECT 1 FROM syncpoint_outbox"), timeout=TIMEOUT)
        records = await read_committed(self.servers, self.topic)
        assert [(r.key.decode(), int(r.value)) for r in records] == list(orders.items())
        assert query(self.url, "SELECT * FROM orders ORDER BY id") == list(orders.items())


@pytest.fixture
def reader(stock_server: EmbeddedServer, tmp_path: Path) -> Iterator[Reader]:
    name = f"owner_{secrets.token_hex(4)}"
    with psycopg.connect(stock_server.url(), autocommit=True) as conn:
        conn.execute(f"CREATE ROLE {name} LOGIN PASSWORD 'secret'".encode())
        conn.execute(f"CREATE DATABASE {name} OWNER {name}".encode())
    url = make_url(stock_server.url(name)).set(username=name, password="secret")
    with ExitStack() as stack:
        yield Reader(tmp_path, url.render_as_string(hide_password=False), stack)


def test_install_command_names_existing_extras() -> None:
    project = tomllib.loads((ROOT / "pyproject.toml").read_text("utf-8"))["project"]
    [extras] = re.findall(r"syncpoint\[(.*)\]", INSTALL)
    assert set(extras.split(",")) <= project["optional-dependencies"].keys()


async def test_order_commits_with_its_record_or_not_at_all(
    reader: Reader, broker: Brokers, topic: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Only the service is a process here, to save time. The long test runs every command."""
    reader.set_up(broker, topic)
    for name, value in reader.variables.items():
        monkeypatch.setenv(name, value)
    shop = runpy.run_path(str(reader.directory / "shop.py"))
    await shop["events"].outbox.create()
    web = reader.start_web()
    for _ in range(2):
        assert (await reader.order("a", 3)).json() == {"order": "a"}
    assert (await reader.order("b", 0)).status_code == 500

    # The request waits between its two writes.
    with psycopg.connect(reader.url) as conn:
        conn.execute("LOCK orders")
        request = asyncio.create_task(reader.order("c", 5))
        await until(lambda: query(reader.url, BLOCKED))
        kill_all(web)
        with pytest.raises(httpx.TransportError):
            await request
    async with shop["lifespan"](shop["app"]):
        await Relay(shop["coordinator"], shop["events"]).once()
    await reader.assert_orders(a=3)


@pytest.mark.long
async def test_service_and_relay_survive_kills_on_default_broker(
    reader: Reader, new_brokers: NewBrokers
) -> None:
    brokers = new_brokers(settings={"transaction.max.timeout.ms": "900000"})
    reader.set_up(brokers, brokers.create_topic("orders"))
    for command in SETUP:
        assert reader.start(command).wait(TIMEOUT) == 0
    web = reader.start_web()
    assert (await reader.order("a", 3)).status_code == 200
    assert (await reader.order("b", 0)).status_code == 500
    kill_all(web)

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
        relay = reader.start(RELAY)
        await until(lambda: read_visible(reader.servers, "orders"))
        kill_all(relay)

    brokers.stop()
    reader.start_web()
    assert (await reader.order("a", 3)).json() == {"order": "a"}
    assert (await reader.order("b", 4)).status_code == 200
    brokers.start()
    relays = [reader.start(RELAY) for _ in range(2)]
    await reader.assert_orders(a=3, b=4)
    assert [relay.poll() for relay in relays] == [None, None]
