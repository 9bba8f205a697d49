"""A shop with transfers and sagas, the tools that restore it, and the check of a restored copy."""

from __future__ import annotations

import asyncio
import json
import os
import secrets
import subprocess
import sys
from collections.abc import AsyncIterator, Iterator
from contextlib import asynccontextmanager, closing, contextmanager, suppress
from itertools import count
from pathlib import Path

import msgspec

from syncpoint import AlreadyDecided, SagaCompensated
from syncpoint._operations.cli import app
from syncpoint.coordinator.log.incidents import pending_promotions
from syncpoint.participants.postgres.embedded import EmbeddedServer
from tests.faults.crash.saga_shop import EFFECTS, Effects, Shop, read_effects
from tests.support.participants.postgres.private_server import PrivateServer
from tests.support.servers.postgres import gids, query
from tests.support.servers.replicas import BaseBackup
from tests.support.tools import ROOT
from tests.support.waiting import until

TABLES = f"""{EFFECTS};
CREATE TABLE account (id int PRIMARY KEY, balance int);
INSERT INTO account SELECT n, 0 FROM generate_series(0, 9) AS n;
CREATE TABLE transfer (key text)
"""
ARCHIVING = {
    "archive_mode": "on",
    "archive_command": "mkdir -p ../archive && cp %p ../part && mv ../part ../archive/%f",
}
HELD = "held"
"""The id of a saga that is between its steps throughout the load."""


class Deployment(msgspec.Struct):
    """The databases of one installation, by the name of their part in a backup."""

    directory: Path
    layout: str
    """Where the log is: "sqlite", "colocated" with the accounts, or in a "separate" database."""
    urls: dict[str, str]
    service: str | None = None

    @property
    def log(self) -> str:
        if self.layout == "sqlite":
            return f"sqlite:///{self.directory}/log.db"
        return self.urls.get("decision-log", self.urls["accounts"])

    @property
    def databases(self) -> dict[str, str]:
        return {name: url for name, url in self.urls.items() if name != "decision-log"}

    def write_config(self) -> Path:
        path = self.directory / "syncpoint.toml"
        tables = (
            f'[participants.{name}]\nkind = "postgresql"\nurl = "{url}"\n'
            for name, url in self.databases.items()
        )
        path.write_text(f'cluster = "crash"\nlog = "{self.log}"\n{"".join(tables)}')
        return path

    async def run(self, *arguments: object) -> None:
        """Run a command in this process. It raises the error that the command would print."""
        line = [*map(str, arguments), "--config", str(self.write_config())]
        assert await asyncio.to_thread(app, line, standalone_mode=False) == 0

    async def back_up(self, kind: str, server: EmbeddedServer) -> Path:
        """Run `syncpoint backup` as another process, and return the path of the manifest."""
        target = self.directory / f"backup-{secrets.token_hex(4)}"
        command = [sys.executable, "-m", "syncpoint", "backup", kind, target]
        finished = await asyncio.to_thread(
            subprocess.run,
            [*command, "--timeout", "120", "--config", self.write_config()],
            env={**os.environ, "PATH": f"{server._bin_dir}{os.pathsep}{os.environ['PATH']}"},
            capture_output=True,
            text=True,
            cwd=ROOT,
            check=False,
        )
        assert finished.returncode == 0, finished.stderr
        return target / "manifest.json"


@contextmanager
def empty_deployment(
    directory: Path, layout: str, *servers: EmbeddedServer
) -> Iterator[Deployment]:
    """Create empty databases with new names. The ledger is on the last server."""
    directory.mkdir()
    places = {"accounts": servers[0], "ledger": servers[-1]}
    if layout == "separate":
        places["decision-log"] = servers[0]
    names = {part: f"b{secrets.token_hex(6)}" for part in places}
    urls = {part: server.start().create_database(names[part]) for part, server in places.items()}
    try:
        yield Deployment(directory, layout, dict(urls))
    finally:
        for part, server in places.items():
            roll_back_prepared(urls[part])
            query(server.url(), f"DROP DATABASE {names[part]} WITH (FORCE)")


def roll_back_prepared(url: str) -> None:
    for gid in gids(url):
        query(url, f"ROLLBACK PREPARED '{gid}'")


def run_tool(server: EmbeddedServer, program: str, *arguments: object) -> None:
    assert server._bin_dir is not None
    command = [server._bin_dir / program, *map(str, arguments)]
    finished = subprocess.run(command, capture_output=True, text=True, check=False)
    assert finished.returncode == 0, finished.stderr


def restore_dump(server: EmbeddedServer, file: Path, url: str) -> None:
    roll_back_prepared(url)
    run_tool(server, "pg_restore", "--clean", "--if-exists", "--exit-on-error", "-d", url, file)


def restore_dumps(server: EmbeddedServer, manifest: Path, target: Deployment, *only: str) -> None:
    """Run `pg_restore` for the named parts, or for all that are in PostgreSQL."""
    for part in json.loads(manifest.read_text())["parts"]:
        if part["name"] in (only or target.urls):
            restore_dump(server, manifest.parent / part["file"], target.urls[part["name"]])


async def recover_to(copy: BaseBackup, restore_point: str) -> None:
    """Start a base backup, and replay its origin's WAL archive up to the restore point."""
    (copy._data / "recovery.signal").touch()
    with (copy._data / "postgresql.auto.conf").open("a") as settings:
        settings.write(
            f"restore_command = 'cp {copy._origin._directory}/archive/%f %p'\narchive_mode = off\n"
            f"recovery_target_name = '{restore_point}'\nrecovery_target_action = promote\n"
        )
    await asyncio.to_thread(copy.start)
    await until(lambda: query(copy.url(), "SELECT pg_is_in_recovery()") == [(False,)])


class Service(Shop):
    """The shop of a deployment, with transfers under idempotency keys."""

    def __init__(self, deployment: Deployment) -> None:
        super().__init__(deployment.log, service=deployment.service, **deployment.databases)
        self.is_holding, self.may_continue = asyncio.Event(), asyncio.Event()
        self.may_continue.set()

        @self.coordinator.transactional(idempotency_key=lambda number: f"transfer-{number}")
        async def transfer(number: int) -> None:
            for database, amount in (self.accounts, -1), (self.ledger, 1):
                connection = await database.connection()
                await connection.execute(
                    "UPDATE account SET balance = balance + %s WHERE id = %s", (amount, number % 10)
                )
                await connection.execute("INSERT INTO transfer VALUES (%s)", (str(number),))

        self.transfer = transfer

    async def install(self) -> None:
        for url in self._urls.values():
            query(url, TABLES)
        await self.accounts.barriers.create()

    async def place_order(self, number: int) -> None:
        """Run a saga to its end. Those with odd numbers are compensated."""
        with suppress(SagaCompensated):
            await self.order.with_id(f"order-{number}")(f"order-{number}", number % 2 == 1)

    async def _plainly(self, saga: str, step: str) -> None:
        if (saga, step) == (HELD, "ship"):
            self.is_holding.set()
            await self.may_continue.wait()
        await super()._plainly(saga, step)


class Requests(msgspec.Struct):
    """The numbers of the transfers and orders that clients have completed."""

    transfers: list[int] = []
    orders: list[int] = []
    has_held_saga: bool = False


@asynccontextmanager
async def under_load(service: Service, pause: float) -> AsyncIterator[Requests]:
    """Run transfers and sagas before, during and after the block."""
    requests, stopping = Requests(has_held_saga=True), asyncio.Event()

    async def client(request, numbers, done, seconds):
        while not stopping.is_set():
            await request(number := next(numbers))
            done.append(number)
            await asyncio.sleep(seconds)  # timing: only limits the load

    async def progress():
        transfers, orders = len(requests.transfers), len(requests.orders)
        await until(
            lambda: len(requests.transfers) > transfers + 4 and requests.orders[orders + 1 :]
        )

    service.may_continue.clear()
    held = await service.order.with_id(HELD).start(HELD, False)
    await service.is_holding.wait()
    async with asyncio.TaskGroup() as clients:
        transfers, orders = count(), count()
        for _ in range(3):
            clients.create_task(client(service.transfer, transfers, requests.transfers, pause))
        for _ in range(2):
            clients.create_task(client(service.place_order, orders, requests.orders, 4 * pause))
        await progress()
        yield requests
        await progress()
        stopping.set()
    service.may_continue.set()
    await held.result()


def read_transfers(url: str) -> list[int]:
    return sorted(int(str(key)) for (key,) in query(url, "SELECT key FROM transfer"))


async def check_copy(copy: Deployment, requests: Requests) -> None:
    """Start the service on a restored copy, let its clients repeat every request, and check it."""
    urls = copy.databases.values()
    totals = [query(url, "SELECT sum(balance) FROM account")[0][0] for url in urls]
    assert sum(totals) == 0, "the balances do not add up"
    assert not any(map(gids, urls)), "branches are still prepared"
    service = Service(copy)
    async with service.coordinator as coordinator:
        if requests.has_held_saga:
            assert await service.sagas.handle(HELD).result() == "seat 7"
        for number in requests.transfers:
            with suppress(AlreadyDecided):
                await service.transfer(number)
        await asyncio.gather(*map(service.place_order, requests.orders))
        await coordinator.recover()
        log = coordinator._require_engine().log
        incidents = [*await log.incidents(), *pending_promotions(await log.read_metadata())]
    for url in urls:
        assert read_transfers(url) == sorted(requests.transfers), "the keys do not match the data"
    effects = read_effects(copy.databases)
    completes = {f"order-{number}": number % 2 == 0 for number in requests.orders}
    for saga, completed in (completes | ({HELD: True} if requests.has_held_saga else {})).items():
        wrong = effects.get(saga, Effects.none()).wrong(completed=completed)
        assert not wrong, f"the effects of saga {saga} are wrong"
    assert incidents == []


class Interrupted(Exception):
    """Stands for the end of the command's process."""


async def fill(source, transfers=(0, 1), orders=(0, 1), *, install=True):
    """Run some requests in a service that then stops."""
    service = Service(source)
    async with service.coordinator:
        if install:
            await service.install()
        for number in transfers:
            await service.transfer(number)
        for number in orders:
            await service.place_order(number)
    return Requests(list(transfers), list(orders))


def archiving_deployment(stack, deploy, layout):
    """Return a deployment on two servers with WAL archives, and a base backup of each."""
    servers = [stack.enter_context(PrivateServer(ARCHIVING)) for _ in range(2)]
    source = deploy(layout, *servers)
    copies = [stack.enter_context(closing(BaseBackup(server))) for server in servers]
    for copy in copies:
        copy.take()
    return source, copies


async def recover_all(source, copies, manifest, directory):
    urls = source.urls
    for copy in copies:
        await recover_to(copy, json.loads(manifest.read_text())["id"])
        old, new = f"@{copy._origin.address}/", f"@{copy.address}/"
        urls = {part: url.replace(old, new) for part, url in urls.items()}
    return Deployment(directory, source.layout, urls)
