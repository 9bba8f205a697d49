"""A worker whose logins meet a connection limit is unfit, unless it has a connection."""

from __future__ import annotations

import asyncio
import secrets
from functools import partial

import psycopg
import pymysql
import pytest
from sqlalchemy import make_url

from syncpoint import Coordinator, Sagas, TransactionAborted
from syncpoint.mysql import MySQL
from syncpoint.postgres import PostgreSQL
from syncpoint.saga.worker.discovery import fitness
from tests.support.servers.postgres import query
from tests.support.waiting import PATIENCE, until


class Account:
    """A login of its own on a test database, whose limit can be lowered."""

    def __init__(self, request: pytest.FixtureRequest, kind: str) -> None:
        user = f"limited_{secrets.token_hex(4)}"
        if kind == "mysql":
            database = request.getfixturevalue("mysql_database")
            run = database.query
            password = database.server.password
            run(f"CREATE USER {user} IDENTIFIED BY %s WITH MAX_USER_CONNECTIONS 99", [password])
            run(f"GRANT ALL ON {database.name}.* TO {user}")
            run(f"/*!80000 GRANT XA_RECOVER_ADMIN ON *.* TO {user} */ /*M! DO 0 */")
            self.admin_url = database.url
            # A limit of 0 means none, so this session takes the only place.
            port = make_url(database.url).port
            other = pymysql.connect(host="127.0.0.1", port=port, user=user, password=password)
            request.addfinalizer(other.close)
            self.create_participant = partial(MySQL, "ledger")
            self.set_limit = partial(run, f"ALTER USER {user} WITH MAX_USER_CONNECTIONS 1")
        else:
            self.admin_url = url = request.getfixturevalue("database")
            query(url, f"CREATE ROLE {user} LOGIN PASSWORD '{make_url(url).password}'")
            query(url, f"GRANT ALL ON SCHEMA public TO {user}")
            self.create_participant = partial(PostgreSQL, "ledger")
            self.set_limit = partial(query, url, f"ALTER ROLE {user} CONNECTION LIMIT 0")
        self.url = make_url(self.admin_url).set(username=user).render_as_string(hide_password=False)
        self._user = user

    async def disconnect(self, coordinator: Coordinator) -> None:
        """End the connection with which PostgreSQL was opened, and let the pool find that out."""
        if isinstance(ledger := coordinator.participants[0], PostgreSQL):
            sessions = f"FROM pg_stat_activity WHERE usename = '{self._user}'"
            await until(
                lambda: not query(self.admin_url, f"SELECT pg_terminate_backend(pid) {sessions}")
            )
            with pytest.raises(TransactionAborted, match="too many connections"):
                async with coordinator.transaction():
                    await (await ledger.connection()).execute("SELECT 1")


@pytest.fixture
def account(request) -> Account:
    return Account(request, request.param)


def create_worker(log: str, ledger, url: str, finished: list[str]):
    coordinator = Coordinator(log, cluster="shop", participants=[ledger])
    sagas = Sagas(coordinator, service="shop", attempts=2, backoff=1)

    @sagas.step(transactional=True, harmless=True)
    async def book() -> None:
        await ledger.connection()
        finished.append(url)

    @sagas.step(harmless=True)
    async def read() -> None:
        await (await psycopg.AsyncConnection.connect(url)).close()
        finished.append(url)

    @sagas.saga
    async def order(is_plain: bool) -> None:
        await (read if is_plain else book)()

    return coordinator, order


@pytest.mark.parametrize("account", ["postgresql"], indirect=True)
async def test_worker_without_a_connection_leaves_its_sagas_to_a_peer(account, monkeypatch):
    monkeypatch.setattr(fitness, "RELEASE_AFTER", 0.5)
    log = f"memory:{secrets.token_hex(4)}"
    finished: list[str] = []
    (limited, order), (healthy, _) = (
        create_worker(log, account.create_participant(url), url, finished)
        for url in (account.url, account.admin_url)
    )
    async with limited, healthy:
        account.set_limit()
        await account.disconnect(limited)
        async with asyncio.timeout(PATIENCE):
            await asyncio.gather(order(False), order(True))
    assert finished == [account.admin_url] * 2


@pytest.mark.parametrize("account", ["postgresql", "mysql"], indirect=True)
@pytest.mark.parametrize("connection", ["none", "idle", "in use"])
async def test_connection_limit_makes_only_a_worker_without_a_connection_unfit(account, connection):
    ledger = account.create_participant(account.url)
    coordinator = Coordinator("memory:", cluster="shop", participants=[ledger])
    is_connected = asyncio.Event()
    may_end = asyncio.Event()

    async def hold() -> None:
        async with coordinator.transaction():
            await ledger.connection()
            is_connected.set()
            await may_end.wait()

    async with coordinator, asyncio.TaskGroup() as tasks:
        if connection != "none":
            holder = tasks.create_task(hold())
            await is_connected.wait()
        if connection == "idle":
            may_end.set()
            await holder
            await until(lambda: not coordinator._require_engine().drivers)
        account.set_limit()
        if connection == "none":
            await account.disconnect(coordinator)
        is_unfit = await coordinator._require_engine().reachability.is_any_unreachable(["ledger"])
        may_end.set()
    assert is_unfit == (connection == "none")
