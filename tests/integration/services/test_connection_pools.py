"""The HTTP connection pools stay bounded, and lose no connection to a cancellation or a timeout."""

from __future__ import annotations

import asyncio
import itertools
from contextlib import AsyncExitStack, ExitStack, aclosing, asynccontextmanager

import httpx
import pytest

from syncpoint import lra
from syncpoint.http import Services
from syncpoint.participants.http import remote_service
from syncpoint.participants.http.remote_service import Address, DecisionSender
from tests.support.participants.http.services import SECRET, serving
from tests.support.waiting import PATIENCE, until

LIMIT = 100
NO_POOL_WAIT = httpx.Timeout(PATIENCE, pool=0)


class StallingService:
    """Responds with the client's port. Under `/stalled`, the body ends only after `resume`."""

    def __init__(self):
        self.url = ""
        self.stalled = 0
        self.resume = asyncio.Event()

    async def __call__(self, scope, receive, send):
        port = str(scope["client"][1]).encode()
        await send({"type": "http.response.start", "status": 200})
        await send({"type": "http.response.body", "body": port, "more_body": True})
        if scope["path"].startswith("/stalled"):
            self.stalled += 1
            await self.resume.wait()
        await send({"type": "http.response.body"})


@pytest.fixture
async def service():
    service = StallingService()
    async with serving(service) as service.url:
        yield service
        service.resume.set()


@pytest.fixture(params=["services", "lra"])
async def client(request, service):
    services = Services("services", service.url, secret=SECRET)
    transport = lra.Transport() if request.param == "lra" else services.transport()
    async with httpx.AsyncClient(
        transport=transport, base_url=service.url, timeout=NO_POOL_WAIT
    ) as client:
        yield client


@pytest.fixture(params=["services", "lra"])
def blocking_client(request, service):
    services = Services("services", service.url, secret=SECRET)
    transport = lra.BlockingTransport() if request.param == "lra" else services.blocking.transport()
    with httpx.Client(transport=transport, base_url=service.url, timeout=NO_POOL_WAIT) as client:
        yield client


@pytest.fixture(autouse=True)
def patient_sender(monkeypatch):
    """Keep stalled decisions from timing out on a slow machine."""
    monkeypatch.setattr(remote_service, "SECOND_PHASE_TIMEOUT", PATIENCE)
    monkeypatch.setitem(remote_service._TIMEOUTS, "read", PATIENCE)


@asynccontextmanager
async def exhaust_pool(client):
    """Check that exactly `LIMIT` responses can be open, and yield them."""
    async with AsyncExitStack() as stack:
        responses = [
            await stack.enter_async_context(client.stream("GET", "/stalled")) for _ in range(LIMIT)
        ]
        with pytest.raises(httpx.PoolTimeout):
            await client.get("/")
        yield responses


async def cancel_at_each_step(send):
    """Cancel a request on a reused connection after 0, 1, 2... iterations of the event loop."""
    for steps in itertools.count():
        await send()
        task = asyncio.create_task(send())
        for _ in range(steps):
            await asyncio.sleep(0)
        if not task.cancel():
            await task
            break
        await asyncio.wait([task])


async def test_transport_survives_cancellation_of_queued_requests(client):
    async with exhaust_pool(client) as responses:
        queued = [asyncio.create_task(client.get("/", timeout=None)) for _ in range(3)]
        await asyncio.sleep(0)
        await responses[0].aclose()  # admits the first, which has not resumed yet
        for task in queued:
            task.cancel()
        await asyncio.wait(queued)
    async with exhaust_pool(client):
        pass


async def test_transport_survives_cancellation_at_each_step(client):
    await cancel_at_each_step(lambda: client.get("/"))
    async with exhaust_pool(client):
        pass


async def test_transport_survives_cancellation_just_after_connecting(client):
    async def cancel_when_connected(event, info):
        if event == "connection.connect_tcp.complete":
            task.cancel()

    task = asyncio.create_task(client.get("/", extensions={"trace": cancel_when_connected}))
    with pytest.raises(asyncio.CancelledError):
        await task
    async with exhaust_pool(client):
        pass


async def test_queued_requests_reuse_one_connection_in_order(client):
    ports = {}

    async def send(number):
        ports[number] = (await client.get("/", timeout=None)).text

    async with exhaust_pool(client) as responses:
        await asyncio.gather(*map(send, range(10)), responses[0].aclose())
    assert list(ports) == list(range(10))
    assert len(set(ports.values())) < 10


async def test_idle_connection_yields_to_another_origin(client):
    async with serving(StallingService()) as other, exhaust_pool(client) as responses:
        await responses[0].aclose()
        first = await client.get("/")
        await client.get(other)
        assert first.extensions["network_stream"].get_extra_info("socket").fileno() == -1


async def test_closing_transport_closes_connections_in_use(client):
    async with client.stream("GET", "/stalled") as response:
        assert not response.is_closed
        await client.aclose()
        with pytest.raises(httpx.ReadError):
            await response.aread()


async def test_blocking_transport_keeps_its_limit_after_errors(blocking_client):
    def fail_and_exhaust_pool():
        with pytest.raises(httpx.UnsupportedProtocol):
            blocking_client.get("ftp://127.0.0.1")
        with pytest.raises(httpx.ReadTimeout):
            # timing: the response never ends
            blocking_client.get("/stalled", timeout=httpx.Timeout(PATIENCE, read=0.05))
        with ExitStack() as stack:
            for _ in range(LIMIT):
                stack.enter_context(blocking_client.stream("GET", "/stalled"))
            with pytest.raises(httpx.PoolTimeout):
                blocking_client.get("/")

    for _ in range(2):
        await asyncio.to_thread(fail_and_exhaust_pool)


async def test_mocked_responses_hold_no_connection(client, blocking_client, monkeypatch):
    mock = httpx.MockTransport(lambda request: httpx.Response(200, text="mocked"))
    monkeypatch.setattr(httpx.AsyncHTTPTransport, "handle_async_request", mock.handle_async_request)
    monkeypatch.setattr(httpx.HTTPTransport, "handle_request", mock.handle_request)
    for _ in range(LIMIT + 1):
        assert (await client.get("/")).text == blocking_client.get("/").text == "mocked"


async def test_stalled_service_does_not_delay_decisions_of_another(service):
    stalled = Address.parse(f"{service.url}/stalled")
    async with aclosing(DecisionSender(True, PATIENCE)) as sender:
        posts = [asyncio.create_task(sender.post(stalled, "")) for _ in range(LIMIT + 10)]
        await until(lambda: service.stalled >= LIMIT)
        status, _, _ = await sender.post(Address.parse(f"{service.url}/healthy"), "")
        assert (status, service.stalled) == (200, LIMIT)
        assert not any(post.done() for post in posts)
        service.resume.set()
        await asyncio.gather(*posts)


async def test_sender_survives_cancellation_at_each_step(service):
    base = Address.parse(f"{service.url}/stalled")
    async with aclosing(DecisionSender(True, PATIENCE)) as sender:
        service.resume.set()
        await cancel_at_each_step(lambda: sender.post(base, ""))
        service.resume.clear()
        service.stalled = 0
        posts = [asyncio.create_task(sender.post(base, "")) for _ in range(LIMIT)]
        await until(lambda: service.stalled == LIMIT)
        service.resume.set()
        await asyncio.gather(*posts)
