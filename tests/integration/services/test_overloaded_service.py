"""An overloaded service responds with 503 and `Retry-After`, and its caller gets `Overloaded`."""

from __future__ import annotations

import asyncio
from contextlib import AsyncExitStack, asynccontextmanager, suppress

import aiohttp
import httpx
import pytest
from fastapi import FastAPI, Response
from flask import Flask

from syncpoint import Coordinator, Overloaded, TransactionAborted
from syncpoint.coordinator.engine.limiter import ConcurrencyLimiter
from syncpoint.http import Services, TransactionMiddleware, WSGITransactionMiddleware
from syncpoint.participants.http import transports
from tests.support.participants.http.services import SECRET, SETTINGS, serving, serving_wsgi
from tests.support.waiting import until


def reject():
    raise Overloaded("no slot is free", retry_after=2.5)


def create_coordinator(tmp_path, *participants):
    log = f"sqlite:///{tmp_path}/log.db"
    return Coordinator(log, cluster="shop", participants=participants, settings=SETTINGS)


class RecordingTransport(httpx.AsyncHTTPTransport):
    """Keeps the status and `Retry-After` of each response."""

    def __init__(self):
        super().__init__()
        self.responses = []

    async def handle_async_request(self, request):
        response = await super().handle_async_request(request)
        self.responses.append((response.status_code, response.headers.get("Retry-After")))
        return response


@asynccontextmanager
async def serve_endpoint(framework, coordinator, endpoint):
    """Serve a synchronous endpoint at `/`, and yield the URL."""
    options = {"coordinator": coordinator, "secret": SECRET}
    if framework.startswith("fastapi"):
        app = FastAPI()
        app.add_middleware(TransactionMiddleware, **options)
        app.post("/")(endpoint)
        if framework.endswith("handler"):

            @app.exception_handler(Overloaded)
            async def respond(request, error):
                return Response(status_code=503, headers={"Retry-After": "3"})

        async with coordinator, serving(app) as url:
            yield url
        return
    if framework == "wsgi":

        def app(environ, start_response):
            endpoint()

    else:
        app = Flask("payments")
        app.post("/")(endpoint)
        if framework.endswith("handler"):
            app.errorhandler(Overloaded)(lambda error: ("try again", 503))
    async with coordinator:
        with serving_wsgi(WSGITransactionMiddleware(app, **options)) as url:
            yield url


@asynccontextmanager
async def open_caller(tmp_path, url):
    """Yield a coordinator, its client for the service at `url`, and the responses so far."""
    services = Services("services", url, secret=SECRET)
    wire = RecordingTransport()
    client = httpx.AsyncClient(transport=services.transport(wire), base_url=url, timeout=None)
    async with create_coordinator(tmp_path, services) as coordinator, client:
        yield coordinator, client, wire.responses


@pytest.mark.parametrize(
    ("framework", "is_decorated"),
    [
        ("fastapi", True),
        ("fastapi", False),
        ("fastapi with handler", True),
        ("fastapi with handler", False),
        ("flask", True),
        ("flask", False),
        ("flask with handler", True),
        ("wsgi", False),
    ],
)
async def test_overload_of_service_reaches_its_caller(tmp_path, framework, is_decorated):
    callee = create_coordinator(tmp_path)
    endpoint = callee.transactional(reject) if is_decorated else reject
    async with (
        serve_endpoint(framework, callee, endpoint) as url,
        open_caller(tmp_path, url) as (caller, client, responses),
    ):
        with pytest.raises(Overloaded, match=f"{url}/ cannot commit: no slot is free") as caught:
            async with caller.transaction():
                (await client.post("/")).raise_for_status()
    assert caught.value.retry_after == 2.5
    assert responses == [(503, "3")]


async def test_overload_passes_through_a_service_in_between(tmp_path):
    async with AsyncExitStack() as stack:
        enter = stack.enter_async_context
        url = await enter(serve_endpoint("fastapi", create_coordinator(tmp_path), reject))
        middle, onward, _ = await enter(open_caller(tmp_path, url))
        app = FastAPI()
        app.add_middleware(TransactionMiddleware, coordinator=middle, secret=SECRET)

        @app.post("/")
        async def forward():
            with suppress(Overloaded):  # the transaction cannot commit in any case
                await onward.post("/")

        caller, client, _ = await enter(open_caller(tmp_path, await enter(serving(app))))
        with pytest.raises(Overloaded, match="no slot is free"):
            async with caller.transaction():
                await client.post("/")


async def test_service_that_handles_its_overload_does_not_abort(tmp_path):
    def fall_back():
        with suppress(Overloaded):
            reject()
        return "from the cache"

    async with (
        serve_endpoint("flask", create_coordinator(tmp_path), fall_back) as url,
        open_caller(tmp_path, url) as (caller, client, responses),
        caller.transaction(),
    ):
        await client.post("/")
    assert responses == [(200, None)]


async def test_bug_while_handling_overload_is_not_retryable(tmp_path):
    def fail():
        try:
            reject()
        except Overloaded:
            return {}["missing"]

    async with (
        serve_endpoint("wsgi", create_coordinator(tmp_path), fail) as url,
        open_caller(tmp_path, url) as (caller, client, responses),
    ):
        with pytest.raises(TransactionAborted, match="missing") as caught:
            async with caller.transaction():
                await client.post("/")
    assert not caught.value.retryable
    assert responses == [(500, None)]


@pytest.mark.parametrize("library", ["httpx", "blocking httpx", "aiohttp"])
async def test_call_waits_in_the_queue_of_its_client(tmp_path, monkeypatch, library):
    queued = []
    acquire = ConcurrencyLimiter.acquire

    def record_wait(limiter, *args, **options):
        queued.append(args)
        return acquire(limiter, *args, **options)

    monkeypatch.setattr(ConcurrencyLimiter, "acquire", record_wait)
    monkeypatch.setattr(transports, "MAX_CONNECTIONS", 1)
    callee = create_coordinator(tmp_path)
    app = FastAPI()
    app.add_middleware(TransactionMiddleware, coordinator=callee, secret=SECRET)
    calls = []
    resume = asyncio.Event()

    @app.post("/")
    async def stall():
        calls.append(None)
        await resume.wait()

    async with AsyncExitStack() as stack:
        enter = stack.enter_async_context
        await enter(callee)
        url = await enter(serving(app))
        services = Services("services", url, secret=SECRET)
        caller = await enter(create_coordinator(tmp_path, services))
        if library == "httpx":
            client = await enter(httpx.AsyncClient(transport=services.transport(), timeout=None))
        elif library == "aiohttp":
            connector = aiohttp.TCPConnector(limit=1)
            middlewares = [services.aiohttp_middleware()]
            client = await enter(
                aiohttp.ClientSession(connector=connector, middlewares=middlewares)
            )
        else:
            transport = services.blocking.transport()
            client = stack.enter_context(httpx.Client(transport=transport, timeout=None))

        def call_blocking():
            with caller.blocking.transaction():
                client.post(url)

        async def call():
            if library == "blocking httpx":
                await asyncio.to_thread(call_blocking)
            else:
                async with caller.transaction():
                    await client.post(url)

        holder = asyncio.create_task(call())
        await until(lambda: calls)
        waiter = asyncio.create_task(call())
        await until(lambda: queued)
        assert len(calls) == 1
        resume.set()
        await asyncio.gather(holder, waiter)
        await call()
    assert len(calls) == 3
