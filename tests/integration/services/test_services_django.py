"""Django as a called service, over ASGI and over WSGI, in a process of its own."""

from __future__ import annotations

import asyncio
import os
import socket
import sys
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path

import httpx
import pytest

from syncpoint import Coordinator, TransactionAborted
from syncpoint.coordinator.embedded.process import free_ports
from syncpoint.http import Services
from tests.support.participants.http.services import SECRET, SETTINGS
from tests.support.servers.postgres import gids, query
from tests.support.waiting import until

ROOT = Path(__file__).parents[3]
BALANCE = "SELECT balance FROM account WHERE id = 'alice'"


@asynccontextmanager
async def django(kind: str, log: str, database: str) -> AsyncIterator[str]:
    """Serve the Django application during the block, and yield its URL."""
    [port] = free_ports(1)
    process = await asyncio.create_subprocess_exec(
        *(sys.executable, "-m", "tests.support.participants.http.django_payments", kind, str(port)),
        env={**os.environ, "SYNCPOINT_LOG": log, "LEDGER_URL": database},
        cwd=ROOT,
    )
    try:
        await until(lambda: listens(port) or process.returncode is not None)
        yield f"http://127.0.0.1:{port}"
    finally:
        process.kill()
        await process.wait()


def listens(port: int) -> bool:
    with socket.socket() as probe:
        return probe.connect_ex(("127.0.0.1", port)) == 0


@pytest.mark.parametrize(("kind", "views"), [("asgi", ["give", "give_async"]), ("wsgi", ["give"])])
async def test_django_view_joins_transaction(
    kind: str, views: list[str], tmp_path: Path, database: str
) -> None:
    log = f"sqlite:///{tmp_path / 'syncpoint.db'}"
    async with django(kind, log, database) as url:
        services = Services("services", url, secret=SECRET)
        coordinator = Coordinator(log, cluster="shop", participants=[services], settings=SETTINGS)
        client = httpx.AsyncClient(transport=services.transport(), timeout=60)
        async with coordinator, client:
            for number, view in enumerate(views, 1):
                async with coordinator.transaction():
                    response = await client.get(f"{url}/{view}", params={"amount": 30})
                    assert response.text == "given 30"
                    assert len(gids(database)) == 1
                await until(lambda: gids(database) == [])
                assert query(database, BALANCE) == [(100 + 30 * number,)]


@pytest.mark.parametrize("kind", ["asgi", "wsgi"])
async def test_error_page_reports_a_temporary_error(kind, tmp_path, database):
    log = f"sqlite:///{tmp_path / 'syncpoint.db'}"
    async with django(kind, log, database) as url:
        services = Services("services", url, secret=SECRET)
        coordinator = Coordinator(log, cluster="shop", participants=[services], settings=SETTINGS)
        client = httpx.AsyncClient(transport=services.transport(), timeout=60)
        async with coordinator, client:
            for error in "disk_full", "check_violation":
                with pytest.raises(TransactionAborted) as aborted:
                    async with coordinator.transaction():
                        await client.get(f"{url}/fail", params={"error": error})
                assert aborted.value.retryable is (error == "disk_full")


@pytest.mark.parametrize(
    ("kind", "text", "balance"),
    [("asgi", "serve this view with WSGI", 130), ("wsgi", "given", 160)],
)
async def test_orm_joins_call_only_under_wsgi(kind, text, balance, tmp_path, database, monkeypatch):
    monkeypatch.setenv("USE_ORM", "1")
    log = f"sqlite:///{tmp_path / 'syncpoint.db'}"
    async with django(kind, log, database) as url:
        services = Services("services", url, secret=SECRET)
        coordinator = Coordinator(log, cluster="shop", participants=[services], settings=SETTINGS)
        client = httpx.AsyncClient(transport=services.transport(), timeout=60)
        async with coordinator, client:
            assert (await client.get(f"{url}/give_orm")).text == "given"  # a direct request
            async with coordinator.transaction():
                assert text in (await client.get(f"{url}/give_orm")).text
            await until(lambda: gids(database) == [])
    assert query(database, BALANCE) == [(balance,)]


async def test_only_thread_gets_row_of_committed_branch(tmp_path, database):
    log = f"sqlite:///{tmp_path / 'syncpoint.db'}"
    async with django("serial", log, database) as url:
        services = Services("services", url, secret=SECRET)
        coordinator = Coordinator(log, cluster="shop", participants=[services], settings=SETTINGS)
        client = httpx.AsyncClient(transport=services.transport(), timeout=60)
        async with coordinator, client, httpx.AsyncClient(timeout=60) as direct:
            async with coordinator.transaction():
                await client.get(f"{url}/give?amount=30")
                waiter = asyncio.create_task(direct.get(f"{url}/give?amount=5"))
                await until(lambda: query(database, "SELECT 1 FROM pg_locks WHERE NOT granted"))
            assert (await waiter).text == "given 5"
    assert query(database, BALANCE) == [(135,)]


async def test_view_that_reads_an_earlier_write_needs_the_declaration(
    tmp_path, database, monkeypatch
):
    monkeypatch.setenv("USE_ORM", "1")
    log = f"sqlite:///{tmp_path / 'syncpoint.db'}"
    async with django("wsgi", log, database) as url:
        services = Services("services", url, secret=SECRET)
        coordinator = Coordinator(log, cluster="shop", participants=[services], settings=SETTINGS)
        client = httpx.AsyncClient(transport=services.transport(), base_url=url, timeout=60)

        @coordinator.transactional
        async def give_and_read(params):
            await client.get("/give_orm")
            await client.get("/read_orm", params=params)

        async with coordinator, client:
            with pytest.raises(TransactionAborted, match=r"read table public\.account"):
                await give_and_read({})
            await give_and_read({"independent": True})
        assert query(database, BALANCE) == [(130,)]


async def test_view_refuses_from_an_atomic_block(tmp_path, database, monkeypatch):
    query(database, "CREATE TABLE token (id int PRIMARY KEY)")
    monkeypatch.setenv("USE_ORM", "1")
    log = f"sqlite:///{tmp_path / 'syncpoint.db'}"
    async with django("wsgi", log, database) as url:
        services = Services("services", url, secret=SECRET, refusals=[404])
        coordinator = Coordinator(log, cluster="shop", participants=[services], settings=SETTINGS)
        client = httpx.AsyncClient(transport=services.transport(), base_url=url, timeout=60)

        @coordinator.transactional
        async def give_and_refuse(params):
            await client.get("/give_orm")
            assert (await client.get("/refuse_orm", params=params)).status_code == 404

        async with coordinator, client:
            read = "SELECT * FROM account"
            for statements in ([read], [read, "INSERT INTO token VALUES (NULL)"]):
                with pytest.raises(TransactionAborted, match=r"read table public\.account"):
                    await give_and_refuse({"sql": statements})
            await give_and_refuse({"sql": "SELECT * FROM token"})
        assert query(database, BALANCE) == [(130,)]
        assert not query(database, "SELECT 1 FROM account WHERE id = 'carol'")
