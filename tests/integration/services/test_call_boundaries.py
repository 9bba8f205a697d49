"""Work that a call does not cover: forwarded headers, redirects, and the locks of a reader."""

from __future__ import annotations

import asyncio
from contextlib import AsyncExitStack, nullcontext, suppress

import aiohttp
import httpx
import pymysql
import pytest
from fastapi import FastAPI, Request, Response
from fastapi.responses import RedirectResponse
from werkzeug import wrappers

from syncpoint import Coordinator, TransactionAborted
from syncpoint.http import Services, TransactionMiddleware, WSGITransactionMiddleware
from syncpoint.mysql import MySQL
from syncpoint.participants.http.remote_service import Address
from syncpoint.postgres import PostgreSQL
from tests.support.participants.http.services import SECRET, SETTINGS, serving, serving_wsgi
from tests.support.participants.mysql.clients import execute
from tests.support.servers.mysql import FLAVOR
from tests.support.waiting import PATIENCE


@pytest.fixture
def log(tmp_path):
    return f"sqlite:///{tmp_path / 'syncpoint.db'}"


@pytest.mark.parametrize("kind", ["asgi", "wsgi"])
@pytest.mark.parametrize(
    ("role", "route", "status", "balance"),
    [
        ("service", "give", 500, 100),
        ("service", "read", 201, 100),
        ("gateway", "give", 201, 130),
        ("proxy", "give", 201, 130),
    ],
)
async def test_forwarded_write_commits_or_fails(
    shop, log, caplog, kind, role, route, status, balance
):
    """A service drops the response's headers. A gateway has the middleware, and a proxy has not."""

    @shop.payments.app.post("/read", status_code=201)
    async def read():
        await (await shop.payments.ledger.connection()).execute("SELECT sum(balance) FROM account")

    def forward(path, headers, body):
        query = {"amount": 30, "status": 201}
        response = httpx.post(
            shop.url + path, params=query, headers=dict(headers), content=body, timeout=PATIENCE
        )
        relayed = {k: v for k, v in response.headers.items() if k not in ("date", "server")}
        return response.content, response.status_code, {} if role == "service" else relayed

    async def asgi(scope, receive, send):
        request = Request(scope, receive)
        body = await request.body()
        result = await asyncio.to_thread(forward, scope["path"], request.headers, body)
        await Response(*result)(scope, receive, send)

    @wrappers.Request.application
    def wsgi(request):
        return wrappers.Response(*forward(request.path, request.headers, request.get_data()))

    options = {"coordinator": shop.coordinator, "secret": SECRET}
    async with AsyncExitStack() as stack:
        if kind == "asgi":
            app = asgi if role == "proxy" else TransactionMiddleware(asgi, **options)
            url = await stack.enter_async_context(serving(app))
        else:
            app = wsgi if role == "proxy" else WSGITransactionMiddleware(wsgi, **options)
            url = stack.enter_context(serving_wsgi(app))
        services = Services("services", url, secret=SECRET)
        caller = Coordinator(log, cluster="shop", participants=[services], settings=SETTINGS)
        client = aiohttp.ClientSession(middlewares=[services.aiohttp_middleware()])
        async with caller, client:
            async with caller.transaction(), client.post(f"{url}/{route}") as response:
                assert response.status == status
            assert await shop.settled() == (100, balance)
    if status == 500:
        assert "list this one in Services" in caplog.text


async def test_redirect_to_unlisted_url_aborts_even_if_the_error_is_caught(shop):
    async with serving(shop.payments.app) as unlisted:
        shop.payments.app.post("/moved")(lambda: RedirectResponse(f"{unlisted}/give?amount=30"))
        with pytest.raises(TransactionAborted, match="redirected with status 307"):
            async with shop.coordinator.transaction():
                await shop.take()
                with suppress(TransactionAborted):
                    await shop.client.post("/moved", follow_redirects=True)
    assert await shop.settled() == (100, 100)


async def test_redirect_by_a_proxy_is_not_followed_to_unlisted_url(shop):
    async def proxy(scope, receive, send):
        is_moved = scope["path"] == "/v1/give"
        app = RedirectResponse(f"{url}/v1/../give?amount=30") if is_moved else shop.payments.app
        await app(scope, receive, send)

    async with serving(proxy) as url:
        shop.services._urls = (Address.parse(f"{url}/v1"),)
        with pytest.raises(TransactionAborted, match=f"redirected with status 307 to {url}/give"):
            async with shop.coordinator.transaction():
                await shop.client.post(f"{url}/v1/give", follow_redirects=True)
    assert await shop.settled() == (100, 100)


@pytest.mark.parametrize("status", [302, 303])
async def test_redirect_to_a_payment_page_commits(shop, status):
    @shop.payments.app.post("/checkout")
    async def checkout():
        await shop.payments.give(30)
        return RedirectResponse("https://pay.example/page", status)

    async with shop.coordinator.transaction():
        await shop.take()
        assert (await shop.client.post("/checkout")).status_code == status
    assert await shop.settled() == (70, 130)


@pytest.mark.parametrize("clause", ["FOR UPDATE", "LOCK IN SHARE MODE"])
async def test_mysql_reader_keeps_its_locks_until_the_commit(clause, log, mysql_database, database):
    is_kept = clause == "FOR UPDATE" or FLAVOR == "mysql"  # MariaDB prepares without shared locks
    read = "SELECT balance FROM account WHERE id = 'alice'"
    stock = MySQL("stock", mysql_database.url)
    callee = Coordinator(log, cluster="shop", participants=[stock], settings=SETTINGS)
    app = FastAPI()
    app.add_middleware(TransactionMiddleware, coordinator=callee, secret=SECRET)

    @app.post("/")
    async def lock_row():
        await execute(await stock.connection(), f"{read} {clause}")

    async with callee, serving(app) as url:
        services = Services("services", url, secret=SECRET)
        orders = PostgreSQL("orders", database)
        participants = [orders, services]
        caller = Coordinator(log, cluster="shop", participants=participants, settings=SETTINGS)
        client = httpx.AsyncClient(transport=services.transport(), timeout=PATIENCE)
        async with caller, client:
            async with caller.transaction():
                connection = await orders.connection()
                async with connection.transaction(force_rollback=True):  # a lock is no write
                    (await client.post(url)).raise_for_status()
                with pytest.raises(pymysql.OperationalError) if is_kept else nullcontext():
                    mysql_database.query(f"{read} FOR UPDATE NOWAIT")
            assert mysql_database.query(f"{read} FOR UPDATE NOWAIT")
