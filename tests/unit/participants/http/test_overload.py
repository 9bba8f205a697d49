"""Transactions that call a service keep committing near its capacity, whatever the offered load."""

from __future__ import annotations

import asyncio
import contextvars
import random
import secrets
import statistics
from contextlib import asynccontextmanager
from functools import partial

import httpx
import pytest

from syncpoint import Coordinator, Overloaded, Settings, TransactionAborted
from syncpoint.http import Services, TransactionMiddleware
from syncpoint.participants.http import connection_pool, transports
from syncpoint.participants.http.remote_service import DecisionSender
from tests.support.participants.http.services import SECRET
from tests.support.virtual_time import virtual_clock

pytestmark = virtual_clock

URL = "http://payments"
TIMEOUT = 3
MAX_CONNECTIONS = 20
SLOTS = 4
"""A fifth of the default limits, which keeps the tests quick."""


class Deployment:
    """A caller and a service, whose network is in memory so that the clock can skip.

    Each call takes `seconds`. If `uses_slot` is set, it holds one of the service's slots meanwhile.
    """

    def __init__(self, monkeypatch):
        self.seconds = 0.4
        self.calls = 1
        self.draw_seconds_after = lambda: 0
        self.uses_slot = True
        self.resume = asyncio.Event()
        self.resume.set()
        self.commits = []
        self.rejections = []
        """The seconds until each rejection in the second half of the load."""
        self.log = log = f"memory:{secrets.token_hex(8)}"
        self.services = Services("services", URL, secret=SECRET, verify=False)
        self.caller = Coordinator(log, cluster="shop", participants=[self.services])
        self.callee = Coordinator(log, cluster="shop", settings=Settings(max_concurrency=SLOTS))
        for module in (connection_pool, transports):
            monkeypatch.setattr(module, "MAX_CONNECTIONS", MAX_CONNECTIONS)
        app = TransactionMiddleware(self._serve, coordinator=self.callee, secret=SECRET)
        self._server = httpx.ASGITransport(app, raise_app_exceptions=False)
        self._requests = set()
        network = httpx.MockTransport(self.deliver)
        monkeypatch.setattr(httpx, "AsyncHTTPTransport", lambda **options: network)
        monkeypatch.setattr(DecisionSender, "post", self._post_decision)
        self.client = httpx.AsyncClient(transport=self.services.transport(), base_url=URL)

    @property
    def capacity(self):
        slots = SLOTS if self.uses_slot else MAX_CONNECTIONS
        return slots / self.seconds / self.calls

    async def _serve(self, scope, receive, send):
        async with self.callee.transaction() as transaction:
            if self.uses_slot:
                await transaction.admit()
                transaction.admission.slot.busy()
            await self.resume.wait()
            await asyncio.sleep(self.seconds)
        await send({"type": "http.response.start", "status": 200})
        await send({"type": "http.response.body"})

    async def deliver(self, request, server=None):
        """Like a server, go on with a request whose client has disconnected."""
        serving = (server or self._server).handle_async_request(
            httpx.Request("POST", request.url, headers=request.headers, content=request.content)
        )
        task = asyncio.create_task(serving, context=contextvars.Context())
        self._requests.add(task)
        return await asyncio.shield(task)

    async def _post_decision(self, base, body):
        response = await self.deliver(httpx.Request("POST", f"{URL}/.syncpoint", content=body))
        return response.status_code, response.headers, (await response.aread()).decode()

    async def pay(self, **options):
        for _ in range(self.calls):
            (await self.client.post("/", **options)).raise_for_status()
        await asyncio.sleep(self.draw_seconds_after())

    async def offer(self, load, seconds, attempts):
        """Start transactions at `load` times the capacity, and wait until all have ended."""
        pay = self.caller.transactional(timeout=TIMEOUT, attempts=attempts)(self.pay)
        clock = asyncio.get_running_loop().time
        began = clock()

        async def request():
            started = clock()
            try:
                await pay()
                self.commits.append(clock() - began)
            except Overloaded:
                if started - began > seconds / 2:
                    self.rejections.append(clock() - started)
            except TransactionAborted, httpx.HTTPError:
                pass

        rate = load * self.capacity
        async with asyncio.TaskGroup() as group:
            for _ in range(round(seconds * rate)):
                group.create_task(request())
                await asyncio.sleep(1 / rate)

    def measure_share(self, start, end):
        """Return the rate of commits in an interval, as a share of the capacity."""
        return sum(start <= at < end for at in self.commits) / (end - start) / self.capacity

    @asynccontextmanager
    async def open(self):
        async with self.callee, self.caller, self.client:
            yield self
            await asyncio.gather(*self._requests)


@pytest.fixture
async def deployment(monkeypatch):
    async with Deployment(monkeypatch).open() as deployment:
        yield deployment


@pytest.mark.parametrize("has_pool", [True, False])
@pytest.mark.parametrize("attempts", [1, 3])
async def test_overloaded_service_keeps_committing(deployment, has_pool, attempts):
    if not has_pool:
        transport = deployment.services.transport(httpx.AsyncHTTPTransport())
        deployment.client = httpx.AsyncClient(transport=transport, base_url=URL)
    await deployment.offer(4, 18, attempts)
    assert deployment.measure_share(12, 18) >= 0.8
    assert statistics.median(deployment.rejections) <= 0.2 * TIMEOUT


@pytest.mark.parametrize(("uses_slot", "calls"), [(True, 2), (False, 2), (False, 3)])
async def test_transactions_with_several_calls_keep_committing(deployment, uses_slot, calls):
    deployment.calls = calls
    deployment.uses_slot = uses_slot
    deployment.seconds = 0.2 if uses_slot else 0.5
    await deployment.offer(3, 18, attempts=1)
    assert deployment.measure_share(9, 18) >= 0.7


@pytest.mark.parametrize(
    ("uses_slot", "least", "most"),
    [(True, 0.5, 0.5), (True, 0.8, 0.8), (True, 0.5, 0.8), (False, 0.7, 0.7)],
)
async def test_callers_with_work_after_the_call_keep_committing(deployment, uses_slot, least, most):
    source = random.Random(0)
    deployment.draw_seconds_after = lambda: source.uniform(least, most) * TIMEOUT
    deployment.uses_slot = uses_slot
    deployment.seconds = 0.4 if uses_slot else 0.7
    await deployment.offer(2, 24, attempts=1)
    assert deployment.measure_share(12, 24) >= 0.8


async def test_time_for_later_work_is_passed_on_by_a_service_in_between(deployment):
    async def forward(scope, receive, send):
        async with middle.transaction():
            await call_payments()
            await asyncio.sleep(0.35 * TIMEOUT)
        await send({"type": "http.response.start", "status": 200})
        await send({"type": "http.response.body"})

    async def order():
        await client.get("/")
        await asyncio.sleep(0.35 * TIMEOUT)

    middle = deployment.caller
    call_payments = deployment.pay
    app = TransactionMiddleware(forward, coordinator=middle, secret=SECRET)
    server = httpx.ASGITransport(app, raise_app_exceptions=False)
    services = Services("services", "http://orders", secret=SECRET, verify=False)
    network = httpx.MockTransport(partial(deployment.deliver, server=server))
    client = httpx.AsyncClient(transport=services.transport(network), base_url="http://orders")
    deployment.caller = Coordinator(deployment.log, cluster="shop", participants=[services])
    deployment.pay = order
    async with deployment.caller, client:
        await deployment.offer(2, 24, attempts=1)
    assert deployment.measure_share(15, 24) >= 0.8


async def test_bursts_with_work_after_the_call_commit_before_and_after_an_overload(deployment):
    deployment.seconds = 0.1
    deployment.draw_seconds_after = lambda: 0.6 * TIMEOUT
    pay = deployment.caller.transactional(timeout=TIMEOUT)(deployment.pay)
    count = round(0.35 * TIMEOUT * deployment.capacity)
    await asyncio.gather(*(pay() for _ in range(count)))
    await deployment.offer(2, 6, attempts=1)
    assert deployment.rejections
    await asyncio.gather(*(pay() for _ in range(count)))


@pytest.mark.parametrize("is_idle", [True, False])
async def test_burst_commits_some_time_after_one_stall_that_followed_a_call(deployment, is_idle):
    pay = deployment.caller.transactional(timeout=TIMEOUT)(deployment.pay)
    deployment.seconds = 0.25 * TIMEOUT
    deployment.draw_seconds_after = lambda: 2 * TIMEOUT
    with pytest.raises(TransactionAborted):
        await pay()
    deployment.seconds = 0.1
    deployment.draw_seconds_after = lambda: 0
    for _ in range(4):
        await asyncio.sleep(TIMEOUT / 2)
        if not is_idle:
            await pay()
    await asyncio.gather(*(pay() for _ in range(round(0.8 * TIMEOUT * deployment.capacity))))


async def test_callers_recover_from_a_stall_after_the_call(deployment):
    clock = asyncio.get_running_loop().time
    stalled_until = clock() + 8
    deployment.seconds = 0.8
    deployment.draw_seconds_after = lambda: max(stalled_until - clock(), 0)
    await deployment.offer(0.6, 27, attempts=3)
    assert deployment.measure_share(17, 27) >= 0.95 * 0.6


async def test_service_recovers_from_a_stall_despite_retries(deployment):
    loop = asyncio.get_running_loop()
    deployment.resume.clear()
    loop.call_later(8, deployment.resume.set)
    await deployment.offer(0.6, 27, attempts=3)
    assert deployment.measure_share(17, 27) >= 0.95 * 0.6


async def test_overloaded_connection_pool_keeps_committing(deployment):
    deployment.uses_slot = False
    deployment.seconds = 1
    await deployment.offer(4, 15, attempts=3)
    assert deployment.measure_share(10, 15) >= 0.8
    assert statistics.median(deployment.rejections) <= 0.2 * TIMEOUT
    assert deployment.caller._require_engine().limiter.rejected >= len(deployment.rejections)


async def test_burst_that_fits_its_timeout_commits(deployment):
    deployment.seconds = 0.05
    pay = deployment.caller.transactional(timeout=TIMEOUT)(deployment.pay)
    await asyncio.gather(*(pay() for _ in range(round(0.9 * TIMEOUT * deployment.capacity))))


async def test_pool_timeout_of_the_client_leaves_the_transaction_usable(deployment):
    deployment.uses_slot = False
    for _ in range(2):  # no slot is lost
        async with deployment.caller.transaction(), asyncio.TaskGroup() as group:
            for _ in range(MAX_CONNECTIONS):
                group.create_task(deployment.pay(timeout=httpx.Timeout(None, pool=0)))
            await asyncio.sleep(0)
            with pytest.raises(httpx.PoolTimeout):
                await deployment.pay(timeout=deployment.seconds / 2)


async def test_call_that_has_waited_until_its_deadline_is_retried(deployment):
    deployment.resume.clear()
    asyncio.get_running_loop().call_later(TIMEOUT + 1, deployment.resume.set)
    slow = deployment.caller.transactional(deployment.pay)
    pay = deployment.caller.transactional(timeout=TIMEOUT, attempts=2)(deployment.pay)
    await asyncio.gather(*(slow() for _ in range(SLOTS)), pay())
