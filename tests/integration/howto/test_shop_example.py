"""Follow the README of `examples/shop`, with its own commands, on real processes."""

from __future__ import annotations

import asyncio
import os
import re
import shutil
import signal
import socket
import subprocess
import sys
from collections.abc import AsyncIterator, Iterator
from contextlib import ExitStack
from pathlib import Path

import httpx
import psycopg
import pytest

from syncpoint import Coordinator, Sagas
from syncpoint.coordinator.embedded.process import free_ports
from syncpoint.participants.postgres.embedded import EmbeddedServer, find_binaries
from tests.integration.howto import page
from tests.integration.howto.runbook import Shell
from tests.integration.howto.serving import EXAMPLES, STOP_TIMEOUT, kill_all
from tests.support.servers.postgres import new_server, query
from tests.support.waiting import PATIENCE, until, until_blocking

TEXT = (EXAMPLES / "shop/README.md").read_text("utf-8")
SETUP, SHARED, *STARTS, SHOW, UNIT_TESTS = page.blocks(TEXT, "sh")
TRANSACTION, DECLINED, WAITING, FINISHED = page.blocks(TEXT, "console")
PORTS = {"stock": "8002", "payments": "8001", "orders": "8000"}


class Deployment:
    """The reader's terminals, with the README's addresses replaced by those of this test."""

    def __init__(self, directory: Path, server: EmbeddedServer) -> None:
        self.server = server
        self.shell = Shell(directory)
        self.shell.names = dict(zip(PORTS.values(), map(str, free_ports(3)), strict=True))
        self.shell.names["localhost:5432"] = server.address
        self.shell.variables.update(PGPASSWORD=server.password, no_proxy="*")
        self.shell.paths.insert(1, find_binaries(server.major))
        self.processes: dict[str, subprocess.Popen[bytes]] = {}
        self.cleanup = ExitStack()

    def start(self, *services: str) -> None:
        for service in services:
            self._launch(service)
        until_blocking(lambda: all(map(self._is_listening, services)))

    def _launch(self, service: str) -> None:
        [script] = [script for script in STARTS if script.startswith(f"cd {service}\n")]
        preamble, _, command = self.shell.substitute(SHARED + script).strip().rpartition("\n")
        directory = self.shell.directory
        path = os.pathsep.join((str(Path(sys.executable).parent), os.environ["PATH"]))
        process = self.processes[service] = subprocess.Popen(
            ["bash", "-ec", f"{preamble}\nexec {command}"],
            cwd=directory,
            env={"PATH": path, "HOME": str(directory)},  # gunicorn has a socket in HOME
        )
        self.cleanup.callback(kill_all, process)

    def _is_listening(self, service: str) -> bool:
        assert self.processes[service].poll() is None, f"{service} has exited"
        with socket.socket() as probe:
            return probe.connect_ex(("127.0.0.1", int(self.shell.names[PORTS[service]]))) == 0

    def stop(self, service: str, number: signal.Signals = signal.SIGINT) -> None:
        process = self.processes.pop(service)
        process.send_signal(number)
        process.wait(STOP_TIMEOUT)

    async def follow(self, transcript: str) -> None:
        """Repeat each command until it prints the README's output. All of them are idempotent."""
        lines = transcript.splitlines()
        for command, output in zip(lines[::2], lines[1::2], strict=True):

            async def prints_output(command: str = command, output: str = output) -> bool:
                return await self.shell.run(f"{command.removeprefix('$ ')} -sS") == output

            await until(prints_output)

    def count_rows(self, order: str) -> list[int]:
        """Return how often an order is in the databases of orders, payments and stock."""
        tables = {"orders": "placed", "payments": "payment", "stock": "reservation"}
        return [
            len(query(self.server.url(service), f"SELECT 1 FROM {table} WHERE id = '{order}'"))
            for service, table in tables.items()
        ]

    def is_balanced(self) -> bool:
        """Return whether the money and the pieces that are gone match the placed orders."""
        url = self.server.url
        [(money,)] = query(url("payments"), "SELECT sum(money) FROM wallet")
        [(pieces,)] = query(url("stock"), "SELECT sum(pieces) FROM item")
        expected = "SELECT 100 - coalesce(sum(price), 0), 10 - count(*) FROM placed"
        return query(url("orders"), expected) == [(money, pieces)]


@pytest.fixture(scope="module")
def deployment(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Deployment]:
    directory = shutil.copytree(EXAMPLES / "shop", tmp_path_factory.mktemp("example") / "shop")
    with new_server() as server:  # the README's roles would outlive the test on a shared server
        deployment = Deployment(directory, server)
        asyncio.run(deployment.shell.run(SETUP))
        with deployment.cleanup:
            yield deployment


@pytest.fixture
def shop(deployment: Deployment) -> Iterator[Deployment]:
    deployment.start(*(PORTS.keys() - deployment.processes.keys()))
    yield deployment
    until_blocking(deployment.is_balanced)


@pytest.fixture
async def http(shop: Deployment) -> AsyncIterator[httpx.AsyncClient]:
    url = shop.shell.substitute("http://127.0.0.1:8000")
    async with httpx.AsyncClient(base_url=url, timeout=PATIENCE, trust_env=False) as client:
        yield client


def build_order(order: str, item: str = "chair", price: int = 1) -> dict[str, object]:
    return {"id": order, "customer": "ada", "item": item, "price": price}


async def until_status(http: httpx.AsyncClient, order: str, state: str, detail: str) -> None:
    async def has_status() -> bool:
        return (await http.get(f"/checkouts/{order}")).json() == {"state": state, "detail": detail}

    await until(has_status)


async def test_unit_tests_of_orders_pass_without_servers_or_other_services(tmp_path: Path) -> None:
    shutil.copytree(EXAMPLES / "shop/orders", tmp_path / "orders")
    assert "2 passed" in await Shell(tmp_path).run(UNIT_TESTS)


async def test_status_pages_describe_purged_and_parked_orders(tmp_path: Path) -> None:
    directory = shutil.copytree(EXAMPLES / "shop/orders", tmp_path / "orders")
    shutil.copy(Path(__file__).with_name("shop_status_cases.py"), directory)
    assert "3 passed" in await Shell(directory).run("pytest shop_status_cases.py")


def test_role_cannot_connect_to_another_database(deployment: Deployment) -> None:
    servers = re.findall(r"=(postgresql://\S+)/(\w+)", deployment.shell.substitute(TEXT))
    assert len(servers) == 4
    for server, own in servers:
        for other in PORTS.keys() - {own}:
            with pytest.raises(psycopg.OperationalError, match="permission denied"):
                psycopg.connect(f"{server}/{other}")


async def test_declined_saga_releases_its_reservation(shop: Deployment) -> None:
    await shop.follow(DECLINED)
    await until(lambda: shop.count_rows("o3") == [0, 0, 0])


async def test_status_page_shows_refusal_of_stock(http: httpx.AsyncClient) -> None:
    assert (await http.get("/checkouts/sold-out")).status_code == 404
    await http.post("/checkouts", json=build_order("sold-out", "table"))
    await until_status(http, "sold-out", "COMPENSATED", "no table is left")
    assert (await http.post("/checkouts", json=build_order("sold-out"))).status_code == 409


async def test_transaction_commits_once_or_nowhere(
    shop: Deployment, http: httpx.AsyncClient
) -> None:
    await shop.follow(TRANSACTION * 2)
    await until(lambda: shop.count_rows("o1") == [1, 1, 1])
    assert shop.count_rows("o2") == [0, 0, 0]

    async def is_declined() -> bool:
        response = await http.post("/orders", json=build_order("expensive", price=500))
        return (response.status_code, response.json()) == (409, {"detail": "ada cannot pay 500"})

    await until(is_declined)


async def test_saga_waits_while_stock_is_down(shop: Deployment, http: httpx.AsyncClient) -> None:
    shop.stop("stock")
    assert (await http.post("/orders", json=build_order("failed"))).status_code == 503
    await shop.follow(WAITING)
    assert "stock/reserve" in await shop.shell.run(SHARED + SHOW)
    shop.stop("orders", signal.SIGKILL)
    shop.start("orders")
    await shop.follow(WAITING)
    assert shop.count_rows("o4") == [0, 0, 0]

    shop.start("stock")
    await shop.follow(FINISHED)
    await until(lambda: shop.count_rows("o4") == [1, 1, 1])
    assert shop.count_rows("failed") == [0, 0, 0]

    async def is_duplicate() -> bool:
        response = await http.post("/orders", json=build_order("o4"))
        return response.json() == {"detail": "an order with this id exists"}

    await until(is_duplicate)


async def test_log_lets_another_service_start_read_and_cancel_sagas(
    shop: Deployment, http: httpx.AsyncClient
) -> None:
    shop.stop("stock")
    [log] = re.findall(r"SYNCPOINT_LOG=(\S+)", shop.shell.substitute(SHARED))
    coordinator = Coordinator(log, cluster="shop")
    sagas = Sagas(coordinator, service="reports")
    async with coordinator:
        await sagas.enqueue("checkout", {"order": build_order("o5")}, id="o5", service="orders")
        await until_status(http, "o5", "RUNNING", "waiting for stock")
        saga = sagas.handle("o5@orders")
        assert await saga.progress() == "waiting for stock"
        await saga.cancel("another service can")
        await until_status(http, "o5", "COMPENSATED", "cancelled")

        # Customers cannot do the same through the status page.
        await sagas.enqueue("release", {"reservation_id": "none"}, id="private", service="stock")
        assert (await http.get("/checkouts/private@stock")).status_code == 404
