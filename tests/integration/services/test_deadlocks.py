"""Cycles of lock waits that pass through a called service."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Any

import aiohttp
import httpx
import pytest
import requests
from flask import Flask

from syncpoint import Coordinator, TransactionAborted
from syncpoint.coordinator.description import CycleMember
from syncpoint.coordinator.transaction.remote import CalleeTransaction, CalleeVotes
from syncpoint.http import Services, WSGITransactionMiddleware
from syncpoint.participants.http.handler import _votes_message
from syncpoint.participants.http.messages import MessageSigner
from syncpoint.participants.http.remote_service import Address
from syncpoint.postgres import PostgreSQL
from tests.support.coordinator.deadlock_detection import detects_deadlocks
from tests.support.marks import long
from tests.support.participants.http.services import (
    SECRET,
    SETTINGS,
    Payments,
    Shop,
    serving,
    serving_wsgi,
)
from tests.support.waiting import until

pytestmark = detects_deadlocks

TAKE = "UPDATE account SET balance = balance - 30 WHERE id = 'alice'"


async def pay(shop: Shop, client: str, after_debit: Callable[[], Any], **options: Any) -> None:
    """Debit alice and then call the service, raising the client's error for a failed response."""
    url = f"{shop.services._urls[0]}give?amount=30"
    transactional = shop.coordinator.transactional(name="pay", **options)
    loop = asyncio.get_running_loop()

    @transactional
    def pay_by_requests() -> None:
        shop.accounts.blocking.connection().execute(TAKE)
        loop.call_soon_threadsafe(after_debit)
        with requests.Session() as session:
            session.trust_env = False
            session.mount("http://", shop.services.blocking.requests_adapter())
            session.post(url).raise_for_status()

    @transactional
    async def pay_asynchronously() -> None:
        await shop.take()
        after_debit()
        session: Any
        if client == "aiohttp":
            session = aiohttp.ClientSession(middlewares=[shop.services.aiohttp_middleware()])
        else:
            session = httpx.AsyncClient(transport=shop.services.transport(), timeout=None)
        async with session:
            (await session.post(url)).raise_for_status()

    await (asyncio.to_thread(pay_by_requests) if client == "requests" else pay_asynchronously())


async def become_older() -> None:
    started = time.time()
    await until(lambda: time.time() > started + 0.002)  # ages are compared in milliseconds


async def cross(shop: Shop, client: str, **options: Any) -> asyncio.Task[None]:
    """Commit a transaction that takes the locks of a younger `pay` in the opposite order."""
    called, debited = asyncio.Event(), asyncio.Event()

    async def pay_later() -> None:
        await called.wait()
        await pay(shop, client, debited.set, **options)

    younger = asyncio.create_task(pay_later())
    async with shop.coordinator.transaction(name="tip"):
        await shop.client.post(f"{shop.services._urls[0]}give?amount=1")
        await become_older()
        called.set()
        await debited.wait()
        await shop.take(1)
    return younger


@contextmanager
def timed(record_property: Callable[[str, object], None]) -> Iterator[None]:
    started = time.monotonic()
    yield
    record_property("seconds to break the cycle", round(time.monotonic() - started, 3))


def assert_lists_cycle(error: TransactionAborted) -> None:
    assert error.retryable
    for part in ("deadlock detected", "pay", "tip", "accounts", "ledger", "balance +", "balance -"):
        assert part in str(error)


@pytest.mark.parametrize("client", ["httpx", "requests", "aiohttp"])
async def test_victim_in_called_service_is_retryable_for_its_caller(
    shop: Shop, client: str, record_property: Any
) -> None:
    with timed(record_property), pytest.raises(TransactionAborted) as raised:
        await (await cross(shop, client))
    assert_lists_cycle(raised.value)
    assert await shop.settled() == (99, 101)


@pytest.mark.parametrize("client", ["httpx", long("requests"), long("aiohttp")])
async def test_victim_in_called_service_is_run_again(shop: Shop, client: str) -> None:
    await (await cross(shop, client, attempts=2))
    assert await shop.settled() == (69, 131)


@pytest.mark.long
async def test_victim_in_wsgi_service_is_retryable_for_its_caller(shop: Shop) -> None:
    ledger = PostgreSQL("ledger", shop.databases[1])
    log = shop.coordinator.log_url
    coordinator = Coordinator(log, cluster="shop", participants=[ledger], settings=SETTINGS)
    app = Flask("payments")

    @app.post("/give")
    def give() -> str:
        ledger.blocking.connection().execute(TAKE.replace("- 30", "+ 1"))
        return "given"

    try:
        service = WSGITransactionMiddleware(app, coordinator=coordinator, secret=SECRET)
        with serving_wsgi(service) as url:
            shop.services._urls = (Address.parse(url),)
            with pytest.raises(TransactionAborted) as raised:
                await (await cross(shop, "httpx"))
            assert await shop.settled() == (99, 101)
    finally:
        await asyncio.to_thread(coordinator.blocking.close)
    assert_lists_cycle(raised.value)


@pytest.mark.long
async def test_victim_two_calls_away_is_retryable_for_the_first_caller(shop: Shop) -> None:
    services = Services("payments", shop.url, secret=SECRET)
    gateway = Payments(shop.coordinator.log_url, shop.databases[0], services, name="accounts")
    client = httpx.AsyncClient(transport=services.transport(), base_url=shop.url, timeout=None)

    @gateway.app.post("/forward/give")
    async def forward(amount: int) -> None:
        (await client.post("/give", params={"amount": amount})).raise_for_status()

    async with gateway.coordinator, client, serving(gateway.app) as url:
        shop.services._urls = (Address.parse(f"{url}/forward/"),)
        with pytest.raises(TransactionAborted) as raised:
            await (await cross(shop, "httpx"))
        assert await shop.settled() == (99, 101)
    assert_lists_cycle(raised.value)


@pytest.mark.parametrize(("length", "kept"), [(2, 2), (10, 10), (100, 0)])
def test_votes_with_a_long_cycle_fit_the_header_buffer_of_nginx(length: int, kept: int) -> None:
    cycle = (CycleMember("pay", "ledger", "x" * 200, "y" * 30),) * length
    votes = _votes_message("a1", CalleeVotes(refusal="z" * 9000), cycle, outside=False)
    assert len(MessageSigner(SECRET).sign(votes)) < 3000
    assert votes.cycle is not None and len(votes.cycle) == kept


async def test_older_transaction_that_waits_in_called_service_commits(
    shop: Shop, record_property: Any
) -> None:
    debited, called = asyncio.Event(), asyncio.Event()

    @shop.coordinator.transactional(name="pay")
    async def pay_first() -> None:
        await shop.take()
        await become_older()
        debited.set()
        await called.wait()
        (await shop.call()).raise_for_status()

    older = asyncio.create_task(pay_first())
    await debited.wait()
    with timed(record_property), pytest.raises(TransactionAborted) as raised:
        async with shop.coordinator.transaction(name="tip"):
            await shop.call(1)
            called.set()
            await shop.take(1)
    await older
    assert_lists_cycle(raised.value)
    assert await shop.settled() == (70, 130)


async def test_call_that_waits_for_a_lost_one_is_retryable(shop: Shop) -> None:
    """Another worker process of the service cannot roll the lost call back."""
    worker = Payments(shop.coordinator.log_url, shop.databases[1])
    async with worker.coordinator:
        with pytest.raises(TransactionAborted, match="deadlock detected") as raised:
            async with shop.coordinator.transaction():
                shop.wire.lost = 1
                with pytest.raises(httpx.ReadError):
                    await shop.call()
                shop.payments.app = worker.app
                await shop.call()
        assert raised.value.retryable and await shop.settled() == (100, 100)


def repeat_next_call(shop: Shop, worker: Payments) -> None:
    """Act as a proxy that loses the response of `worker`, and sends the call again."""
    app = shop.payments.app

    async def discard(message: Any) -> None:
        pass

    async def repeat_once(scope: Any, receive: Any, send: Any) -> None:
        shop.payments.app = app
        await worker.app(dict(scope), receive, discard)
        await app(scope, receive, send)

    shop.payments.app = repeat_once  # type: ignore[assignment]


@pytest.mark.parametrize("path", ["/give", long("/forward")])
@pytest.mark.parametrize("repeater", ["proxy", "function"])
async def test_repeated_call_is_retryable_only_if_a_proxy_repeats_it(
    shop: Shop, path: str, repeater: str
) -> None:
    log = shop.coordinator.log_url
    worker = Payments(log, shop.databases[1])
    services = Services("payments", shop.url, secret=SECRET)
    gateway = Payments(log, shop.databases[0], services, name="accounts")
    client = httpx.AsyncClient(transport=services.transport(), base_url=shop.url, timeout=None)

    @gateway.app.post("/forward")
    async def forward(amount: int) -> None:
        (await client.post("/give", params={"amount": amount})).raise_for_status()

    async with worker.coordinator, gateway.coordinator, client, serving(gateway.app) as url:
        shop.services._urls += (Address.parse(url),)
        with pytest.raises(TransactionAborted) as raised:
            async with shop.coordinator.transaction():
                # A vote from the same database must not hide the lost one.
                await shop.call(who="bob" if repeater == "proxy" else "alice")
                if repeater == "proxy":
                    repeat_next_call(shop, worker)
                await shop.client.post(f"{url if path == '/forward' else ''}{path}?amount=1")
        assert raised.value.retryable is (repeater == "proxy")
        assert ("a proxy" if repeater == "proxy" else "blocks itself") in str(raised.value)
        assert await shop.settled() == (100, 100)


@pytest.mark.parametrize("interference", ["recovery", "outage"])
async def test_repeated_call_is_retryable_if_the_lost_branch_is_not_listed(
    shop: Shop, interference: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    worker = Payments(shop.coordinator.log_url, shop.databases[1])
    [database] = shop.payments.coordinator.participants
    find_unclaimed = CalleeTransaction.find_unclaimed_branches

    async def is_rolled_back() -> bool:
        await shop.payments.coordinator.recover()
        return not await database.recover()

    async def fail() -> None:
        raise ConnectionResetError

    async def find_after_interference(transaction: CalleeTransaction) -> Any:
        with monkeypatch.context() as patch:
            if interference == "recovery":
                await worker.coordinator.close()
                await until(is_rolled_back)
            else:
                patch.setattr(database, "recover", fail)
            return await find_unclaimed(transaction)

    monkeypatch.setattr(CalleeTransaction, "find_unclaimed_branches", find_after_interference)
    repeat_next_call(shop, worker)
    async with worker.coordinator:
        with pytest.raises(TransactionAborted, match="a proxy") as raised:
            async with shop.coordinator.transaction():
                await shop.call()
        assert raised.value.retryable and await shop.settled() == (100, 100)


@pytest.mark.parametrize("is_concurrent", [False, long(True)])
async def test_second_call_that_waits_for_the_first_is_not_retried(
    shop: Shop, is_concurrent: bool, record_property: Any
) -> None:
    runs = []

    @shop.coordinator.transactional(attempts=3)
    async def pay_twice() -> None:
        runs.append(None)
        calls = shop.call(), shop.call()
        responses = await asyncio.gather(*calls) if is_concurrent else [await c for c in calls]
        for response in responses:
            response.raise_for_status()

    with timed(record_property), pytest.raises(TransactionAborted, match="blocks itself") as raised:
        await pay_twice()
    assert not raised.value.retryable and len(runs) == 1
    assert "one connection or one call" in str(raised.value)
    assert await shop.settled() == (100, 100)
