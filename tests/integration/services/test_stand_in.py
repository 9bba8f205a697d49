"""`stand_in` answers an application's own clients, and behaves like a real service."""

from __future__ import annotations

import asyncio
import io
import os
import subprocess
import sys
from contextlib import suppress
from pathlib import Path

import aiohttp
import httpx
import pytest
import requests

from syncpoint import (
    ConfigurationError,
    Coordinator,
    OutcomeUnknown,
    Sagas,
    TransactionAborted,
    TransactionError,
    testing,
)
from syncpoint.http import Services
from syncpoint.postgres import PostgreSQL
from syncpoint.testing import Memory, assert_atomic, clean_log, rolled_back, stand_in
from tests.support.closed_port import CLOSED_ADDRESS
from tests.support.participants.http.services import SECRET, SETTINGS
from tests.support.servers.postgres import new_database

STOCK = f"http://{CLOSED_ADDRESS}/stock"
RESERVE = f"{STOCK}/reservations"


class Application:
    """A caller whose clients exist before the stand-in does."""

    def __init__(self):
        self.orders = Memory("orders")
        self.services = Services("services", STOCK, secret=SECRET, refusals=[409])
        self.coordinator = testing.coordinator(self.orders, self.services)
        self.http = httpx.AsyncClient(transport=self.services.transport())
        self.blocking_http = httpx.Client(transport=self.services.blocking.transport())
        self.session = requests.Session()
        self.session.mount("http://", self.services.blocking.requests_adapter())


@pytest.fixture
async def app():
    app = Application()
    with app.blocking_http, app.session:
        async with app.coordinator, app.http:
            yield app
            await assert_atomic(app.coordinator)


def list_outcomes(services):
    return [call.outcome for call in services.calls]


class Comparison:
    """Runs one program against the payments service, whether it is real or a stand-in."""

    def __init__(self, shop):
        self.shop = shop
        self.accounts = PostgreSQL("accounts", shop.databases[0])
        services = Services("services", shop.url, secret=SECRET, refusals=[409])
        self.coordinator = Coordinator(
            shop.coordinator.log_url,
            cluster="shop",
            participants=[self.accounts, services],
            settings=SETTINGS,
        )
        self.http = httpx.AsyncClient(transport=services.transport(shop.wire), base_url=shop.url)

    async def run(self, statuses, *, fails, attempts):
        """Return what the caller saw, its error and the change of its own balance."""
        remaining = list(statuses)
        seen = []

        @self.coordinator.transactional(attempts=attempts)
        async def order():
            connection = await self.accounts.connection()
            await connection.execute("UPDATE account SET balance = balance - 1 WHERE id = 'alice'")
            while remaining:
                status = remaining.pop(0)
                self.shop.wire.lost = int(status is None)
                # Each call's amount is one bit, so the balance shows which calls have committed.
                params = {"amount": 1 << len(seen), "status": status or 200}
                seen.append(None)
                try:
                    seen[-1] = (await self.http.post("/give", params=params)).status_code
                except httpx.ReadError:
                    if attempts > 1:
                        raise
            if fails:
                raise ValueError("declined")

        before = self.shop.balances()[0]
        failure = None
        try:
            await order()
        except (TransactionError, ValueError) as error:
            failure = type(error), str(error), getattr(error, "retryable", None)
            if isinstance(error, TransactionError):  # transaction ids differ
                failure = type(error), "declare it" in str(error), failure[2]
        return seen, failure, before - (await self.shop.settled())[0]


async def test_stand_in_agrees_with_a_real_service(shop):
    programs = [  # None is a lost response
        ([200], False, 1),
        ([201], True, 1),
        ([409], False, 1),
        ([409, 200], False, 1),
        ([409, 200], True, 1),
        ([422], False, 1),
        ([422, 200], False, 1),
        ([500], False, 1),
        ([None], False, 1),
        ([None, 200], False, 1),
        ([None, 200], False, 2),
    ]
    comparison = Comparison(shop)
    async with comparison.coordinator:
        for statuses, fails, attempts in programs:
            before = shop.balances()[1]
            expected = await comparison.run(statuses, fails=fails, attempts=attempts)
            given = shop.balances()[1] - before
            requests_before = len(shop.payments.asked)
            with stand_in(comparison.coordinator) as payments:
                for status in statuses:
                    if status is None:
                        payments.fail("POST", "/give", httpx.ReadError("lost"))
                    else:
                        payments.respond("POST", "/give", status)
                actual = await comparison.run(statuses, fails=fails, attempts=attempts)
            assert actual == expected, statuses
            assert list_outcomes(payments) == [
                "committed" if given & (1 << number) else "rolled back"
                for number in range(len(payments.calls))
            ], statuses
            assert len(shop.payments.asked) == requests_before


async def test_call_has_its_request_and_outcome(app):
    with stand_in(app.coordinator) as stock:
        stock.respond("post", RESERVE, 201, json={"id": 7}, headers={"location": "/7"})
        async with app.coordinator.transaction():
            await app.orders.put("order", 1)
            response = await app.http.post(f"{RESERVE}?urgent=1", json={"item": "chair"})
            assert list_outcomes(stock) == ["prepared"]
    assert (response.status_code, response.json()) == (201, {"id": 7})
    assert response.headers["Location"] == "/7"
    [call] = stock.calls
    assert (call.method, call.path) == ("POST", "/stock/reservations")
    assert (call.url, call.json()) == (f"{RESERVE}?urgent=1", {"item": "chair"})
    assert (call.outcome, app.orders.committed) == ("committed", {"order": 1})


@pytest.mark.parametrize(
    ("client", "keyword", "error"),
    [
        ("blocking_http", "content", httpx.ReadTimeout("slow")),
        ("session", "data", requests.ReadTimeout("slow")),
    ],
)
async def test_synchronous_clients_get_responses_and_errors(app, client, keyword, error):
    @app.coordinator.transactional(attempts=2)
    def order():
        return getattr(app, client).post(RESERVE, **{keyword: io.BytesIO(b"chair")})

    with stand_in(app.coordinator) as stock:
        stock.fail("POST", RESERVE, error)
        stock.respond("POST", RESERVE, 201, json={"id": 7})
        response = await asyncio.to_thread(order)
    assert (response.status_code, response.json()) == (201, {"id": 7})
    assert [(call.body, call.outcome) for call in stock.calls] == [
        (b"chair", "rolled back"),
        (b"chair", "committed"),
    ]


async def test_last_response_repeats_until_another_is_added(app):
    with stand_in(app.coordinator) as stock:
        stock.respond("GET", RESERVE, body="a")
        stock.respond("GET", RESERVE, body="b")
        texts = [(await app.http.get(RESERVE)).text for _ in range(3)]
        stock.respond("GET", RESERVE, body="c")
        texts.append((await app.http.get(RESERVE)).text)
    assert texts == ["a", "b", "b", "c"]


def test_request_outside_a_transaction_commits_alone():
    app = Application()
    with stand_in(app.coordinator) as stock:
        stock.respond("POST", RESERVE)
        stock.respond("POST", RESERVE, 422)
        stock.fail("POST", RESERVE, httpx.ReadTimeout("slow"))
        stock.fail("POST", RESERVE, httpx.ConnectError("down"))
        for _ in range(4):
            with suppress(httpx.TransportError):
                app.blocking_http.post(RESERVE)
    assert list_outcomes(stock) == ["committed", "rolled back", "committed", "rolled back"]


async def test_rolled_back_outlasts_its_stand_ins(app):
    calls = []
    async with rolled_back(app.coordinator):
        for _ in range(2):
            with stand_in(app.coordinator) as stock:
                stock.respond("POST", RESERVE)
                await app.http.post(RESERVE)
            calls += stock.calls
        assert [call.outcome for call in calls] == ["prepared"] * 2
    assert [call.outcome for call in calls] == ["rolled back"] * 2


async def test_stand_in_works_offline():
    app = Application()
    async with clean_log(app.coordinator, offline=True), app.coordinator, app.http:
        with stand_in(app.coordinator) as stock:
            stock.respond("POST", RESERVE)
            async with app.coordinator.transaction():
                await app.http.post(RESERVE)
    assert list_outcomes(stock) == ["committed"]


async def test_unscripted_call_fails_the_test_even_if_it_is_caught(app):
    message = f"no response to DELETE {RESERVE}: .* POST {RESERVE}"
    with pytest.raises(AssertionError, match=message), stand_in(app.coordinator) as stock:
        stock.respond("POST", RESERVE)
        async with app.coordinator.transaction():
            with suppress(AssertionError):
                await app.http.delete(RESERVE)


async def test_only_listed_urls_within_the_block_are_replaced(app):
    with stand_in(app.coordinator) as stock:
        stock.respond("GET", "/other")
        stock.respond("GET", RESERVE)
        with pytest.raises(httpx.ConnectError):
            await app.http.get(f"http://{CLOSED_ADDRESS}/other")
    with pytest.raises(httpx.ConnectError):
        await app.http.get(RESERVE)


async def test_stand_in_rejects_mistakes(app):
    with pytest.raises(ConfigurationError, match="give a Coordinator"), stand_in(app.services):
        pass
    with stand_in(app.coordinator) as stock:
        for url in ("reservations", "/reservations?id=1"):
            with pytest.raises(ConfigurationError, match="without a query"):
                stock.respond("GET", url)
        with pytest.raises(ConfigurationError, match="both json and body"):
            stock.respond("GET", RESERVE, json=1, body="1")
        with pytest.raises(ConfigurationError, match="give an exception"):
            stock.fail("GET", RESERVE, httpx.ReadTimeout)
        async with aiohttp.ClientSession(middlewares=[app.services.aiohttp_middleware()]) as client:
            with pytest.raises(ConfigurationError, match="supports httpx and requests"):
                await client.get(RESERVE)


@pytest.mark.parametrize("method", ["GET", "POST"])
async def test_mock_transport_aborts_and_names_the_stand_in(app, method):
    mock = httpx.MockTransport(lambda request: httpx.Response(201))
    async with httpx.AsyncClient(transport=app.services.transport(mock)) as client:
        with pytest.raises(TransactionAborted, match=r"mock transport .*stand_in"):
            async with app.coordinator.transaction():
                await app.orders.put("order", 1)
                await client.request(method, RESERVE)
    assert app.orders.committed == {}


async def test_patched_library_stays_unknown_and_names_the_stand_in(app, monkeypatch):
    """Mocking libraries patch such methods, so their responses look like those of a server."""

    def send(adapter, request, **options):
        response = requests.Response()
        response.status_code = 201
        response.raw = io.BytesIO()
        return response

    mock = httpx.MockTransport(lambda request: httpx.Response(201))
    monkeypatch.setattr(httpx.HTTPTransport, "handle_request", mock.handle_request)
    monkeypatch.setattr(requests.adapters.HTTPAdapter, "send", send)
    for client in (app.blocking_http, app.session):
        order = app.coordinator.transactional(lambda client=client: client.post(RESERVE))
        with pytest.raises(OutcomeUnknown, match=r"syncpoint\.testing\.stand_in"):
            await asyncio.to_thread(order)


def test_stand_in_works_under_djangos_runner(postgres_server):
    result = subprocess.run(
        [sys.executable, "-m", "tests.integration.services.django_stand_in"],
        env=os.environ | {"SHOP_URL": new_database(postgres_server)},
        cwd=Path(__file__).parents[3],
        capture_output=True,
        text=True,
    )
    assert result.returncode == 0, result.stderr
    assert "Ran 8 tests" in result.stderr


async def test_concurrent_calls_under_a_lock_commit_together(app):
    with stand_in(app.coordinator) as stock:
        stock.respond("POST", RESERVE)
        async with app.coordinator.lock("stock"), app.coordinator.transaction():
            await asyncio.gather(*(app.http.post(RESERVE) for _ in range(5)))
    assert list_outcomes(stock) == ["committed"] * 5


async def test_transactional_step_calls_the_stand_in():
    app = Application()
    sagas = Sagas(app.coordinator)

    @sagas.step(transactional=True, pivot=True)
    async def reserve() -> int:
        return (await app.http.post(RESERVE)).status_code

    @sagas.saga
    async def order() -> int:
        return await reserve()

    with stand_in(app.coordinator) as stock:
        stock.fail("POST", RESERVE, httpx.ConnectError("down"))
        stock.respond("POST", RESERVE, 201)
        async with app.coordinator, app.http:
            assert await order() == 201
    assert list_outcomes(stock) == ["rolled back", "committed"]


@pytest.mark.parametrize("point", ["decide:before", "decide:after"])
async def test_crash_leaves_the_call_prepared(point):
    app = Application()
    async with clean_log(app.coordinator), app.coordinator, app.http:
        with stand_in(app.coordinator) as stock:
            stock.respond("POST", RESERVE)
            async with testing.crash_at(app.coordinator, point), app.coordinator.transaction():
                await app.orders.put("order", 1)
                await app.http.post(RESERVE)
        await assert_atomic(app.coordinator)
    assert list_outcomes(stock) == ["prepared"]
    assert bool(app.orders.committed) == (point == "decide:after")
