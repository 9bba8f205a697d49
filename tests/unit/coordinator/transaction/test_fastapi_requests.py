"""A FastAPI request runs its background tasks once, and reports only work that has committed."""

from __future__ import annotations

import asyncio
import pickle
import warnings
from contextlib import asynccontextmanager, suppress
from io import BytesIO

import httpx
import pytest
from fastapi import BackgroundTasks, Depends, FastAPI, HTTPException, UploadFile, WebSocket
from pydantic import BaseModel

from syncpoint import Coordinator, Sagas, TransactionAborted, TransactionError
from syncpoint.participants.memory import Memory
from syncpoint.testing import rolled_back, rolled_back_blocking, vote_no
from tests.support.waiting import until

with warnings.catch_warnings(action="ignore"):  # it prefers httpx2
    from fastapi.testclient import TestClient


@pytest.fixture
def stock():
    return Memory("stock")


@pytest.fixture
def shop(stock):
    return Coordinator("memory:", cluster="shop", participants=[stock])


async def post(endpoint, *dependencies):
    app = FastAPI()
    app.post("/", dependencies=dependencies)(endpoint)
    transport = httpx.ASGITransport(app)
    async with httpx.AsyncClient(transport=transport, base_url="http://shop") as client:
        return (await client.post("/")).raise_for_status()


SAGA_CALLS = {
    "call": lambda saga: saga,
    "start": lambda saga: saga.start,
    "enqueue": lambda saga: saga.enqueue,
    "call-with-id": lambda saga: saga.with_id("order-1"),
    "start-with-id": lambda saga: saga.with_id("order-1").start,
    "enqueue-with-id": lambda saga: saga.detached().with_id("order-1").enqueue,
}


@pytest.mark.parametrize("select", SAGA_CALLS.values(), ids=SAGA_CALLS)
@pytest.mark.parametrize("is_async", [True, False])
async def test_saga_runs_as_background_task(shop, select, is_async):
    sagas = Sagas(shop)
    shipped = []

    @sagas.step(pivot=True)
    async def ship(item: str) -> None:
        shipped.append(item)

    @sagas.saga
    async def order(item: str) -> None:
        await ship(item)

    @sagas.saga
    def order_in_thread(item: str) -> None:
        ship(item)

    async def endpoint(background: BackgroundTasks):
        background.add_task(select(order if is_async else order_in_thread), "chair")

    async with shop:
        await post(endpoint)
        await until(lambda: shipped == ["chair"])


@pytest.mark.parametrize("is_async", [True, False])
async def test_retry_discards_background_tasks_of_aborted_attempts(shop, is_async):
    attempts = iter((1, 2, 3))
    mailed = []

    def audit(background: BackgroundTasks):
        background.add_task(mailed.append, "audit")

    def order_in_thread(background: BackgroundTasks):
        attempt = next(attempts)
        background.add_task(mailed.append, attempt)
        if attempt < 3:
            raise TransactionAborted("deadlock", retryable=True)

    async def order(background: BackgroundTasks):
        order_in_thread(background)

    async with shop:
        endpoint = shop.transactional(order if is_async else order_in_thread, attempts=3)
        await post(endpoint, Depends(audit))
    assert mailed == ["audit", 3]


async def test_retry_keeps_background_tasks_of_concurrent_call(shop):
    mailed = []
    attempts = []
    has_committed = asyncio.Event()

    @shop.transactional(attempts=2)
    async def order(background):
        attempts.append(len(attempts) + 1)
        background.add_task(mailed.append, attempts[-1])
        await has_committed.wait()
        if attempts == [1]:
            raise TransactionAborted("deadlock", retryable=True)

    @shop.transactional(attempts=2)
    async def register(background):
        await until(lambda: attempts)
        background.add_task(mailed.append, "welcome")

    async def endpoint(background: BackgroundTasks):
        ordering = asyncio.create_task(order(background))
        await register(background)
        has_committed.set()
        await ordering

    async with shop:
        await post(endpoint)
    assert mailed == ["welcome", 2]


@pytest.mark.parametrize("failures", [0, 1])
async def test_background_task_with_attempts_can_add_a_task(shop, failures):
    attempts = iter((0, 1))
    mailed = []

    @shop.transactional(attempts=2)
    async def order(background):
        attempt = next(attempts)
        background.add_task(mailed.append, attempt)
        if attempt < failures:
            raise TransactionAborted("deadlock", retryable=True)

    async def endpoint(background: BackgroundTasks):
        background.add_task(order, background)

    async with shop:
        await post(endpoint)
    assert mailed == [failures]


async def test_retry_keeps_background_tasks_of_earlier_failed_call(shop):
    attempts = iter((1, 2))
    mailed = []

    @shop.transactional(attempts=2)
    async def pay(background):
        background.add_task(mailed.append, "declined")
        raise LookupError

    @shop.transactional(attempts=2)
    async def cancel(background):
        if next(attempts) == 1:
            raise TransactionAborted("deadlock", retryable=True)

    async def endpoint(background: BackgroundTasks):
        with suppress(LookupError):
            await pay(background)
        await cancel(background)

    async with shop:
        await post(endpoint)
    assert mailed == ["declined"]


async def test_background_tasks_can_be_pickled_after_call_with_attempts(shop):
    @shop.transactional(attempts=2)
    async def order(background):
        background.add_task(print, "chair")

    background = BackgroundTasks()
    async with shop:
        await order(background)
    assert [task.args for task in pickle.loads(pickle.dumps(background)).tasks] == [("chair",)]


class Form(BaseModel):
    cover: UploadFile
    pages: list[UploadFile]


@pytest.mark.parametrize("is_async", [True, False])
async def test_retry_reads_uploads_again(shop, is_async):
    uploads = [UploadFile(BytesIO(b"header,content")) for _ in range(4)]
    uploads[0].file.read(len("header,"))  # as by a dependency
    read = []

    def store_in_thread(file, files, form):
        read.append([each.file.read() for each in (file, *files, form.cover, *form.pages)])
        if len(read) == 1:
            raise TransactionAborted("deadlock", retryable=True)

    async def store(file, files, form):
        store_in_thread(file, files, form)

    arguments = uploads[0], uploads[1:2], Form(cover=uploads[2], pages=uploads[3:])
    async with shop:
        if is_async:
            await shop.transactional(store, attempts=2)(*arguments)
        else:
            await asyncio.to_thread(shop.transactional(store_in_thread, attempts=2), *arguments)
    assert read == 2 * [[b"content", *3 * [b"header,content"]]]


def create_dependency(shop, kind):
    async def direct():
        async with shop.transaction():
            yield

    async def with_other_work():
        async with shop.transaction() as transaction, asyncio.timeout(None):
            await asyncio.sleep(0)
            try:
                yield str(transaction)
            finally:
                await asyncio.sleep(0)

    async def through_helper():
        async with asynccontextmanager(direct)():
            yield

    return locals()[kind]


DEPENDENCIES = ["direct", "with_other_work", "through_helper"]


@pytest.mark.parametrize("kind", DEPENDENCIES)
@pytest.mark.parametrize("scope", [None, "request"])
async def test_dependency_cannot_commit_after_response(shop, stock, kind, scope):
    async def endpoint():
        await stock.put("chair", 1)

    async with shop:
        with pytest.raises(TransactionError, match=r"Depends\(\.\.\., scope='function'\)"):
            await post(endpoint, Depends(create_dependency(shop, kind), scope=scope))
    assert stock.committed == {}


@pytest.mark.parametrize("kind", DEPENDENCIES)
async def test_dependency_with_function_scope_commits_before_response(shop, stock, kind):
    app = FastAPI()

    @app.post("/", dependencies=[Depends(create_dependency(shop, kind), scope="function")])
    async def endpoint(item: str):
        await stock.put(item, 1)

    transport = httpx.ASGITransport(app, raise_app_exceptions=False)
    async with shop, httpx.AsyncClient(transport=transport, base_url="http://shop") as client:
        assert (await client.post("/?item=chair")).status_code == 200
        with vote_no(stock, "disk full"):
            assert (await client.post("/?item=table")).status_code == 500
    assert stock.committed == {"chair": 1}


async def test_dependency_may_commit_before_and_after_its_yield(shop, stock):
    @asynccontextmanager
    async def atomic():
        async with shop.transaction():
            yield

    @atomic()
    async def register():
        await stock.put("decorated", 1)

    async def audit():
        await register()
        try:
            async with shop.transaction():
                try:
                    await stock.put("before", 1)
                except LookupError:
                    await stock.put("failed", 1)
            with suppress(LookupError):
                async with atomic():
                    await stock.put("helper", 1)
            yield
        finally:
            async with shop.transaction():
                await stock.put("after", 1)

    async def endpoint():
        async with atomic():
            await stock.put("endpoint", 1)

    async with shop:
        await post(endpoint, Depends(audit))
    assert set(stock.committed) == {"decorated", "before", "helper", "endpoint", "after"}


async def test_dependency_may_roll_back_after_response(shop, stock):
    async def isolate():
        async with rolled_back(shop):
            yield

    async def endpoint():
        await stock.put("chair", 1)

    async with shop:
        await post(endpoint, Depends(isolate))
    assert stock.committed == {}


async def test_dependency_of_websocket_needs_no_scope(shop, stock):
    app = FastAPI()

    @app.websocket("/", dependencies=[Depends(create_dependency(shop, "direct"))])
    async def endpoint(websocket: WebSocket):
        await stock.put("chair", 1)

    messages = asyncio.Queue()
    scope = {"type": "websocket", "path": "/", "query_string": b"", "headers": []}
    async with shop:
        await app(scope, messages.get, messages.put)
    assert stock.committed == {"chair": 1}


async def test_dependency_may_join_transaction_of_its_caller(shop, stock):
    async def endpoint():
        await stock.put("chair", 1)

    async with shop, shop.transaction():
        await post(endpoint, Depends(create_dependency(shop, "direct")))
    assert stock.committed == {"chair": 1}


@pytest.mark.parametrize("checks_status", [False, True])
async def test_middleware_commits_error_response_unless_it_raises(shop, stock, checks_status):
    app = FastAPI()

    @app.post("/")
    async def order():
        await stock.put("chair", 1)
        raise HTTPException(402)

    @app.middleware("http")
    async def run_in_transaction(request, call_next):
        with suppress(LookupError):
            async with shop.transaction():
                response = await call_next(request)
                if checks_status and response.status_code >= 400:
                    raise LookupError
        return response

    transport = httpx.ASGITransport(app)
    async with shop, httpx.AsyncClient(transport=transport, base_url="http://shop") as client:
        assert (await client.post("/")).status_code == 402
    assert stock.committed == ({} if checks_status else {"chair": 1})


@pytest.fixture
def client(shop):
    @asynccontextmanager
    async def lifespan(app):
        async with shop:
            yield

    app = FastAPI(lifespan=lifespan)

    @app.post("/")
    @shop.transactional
    async def order(): ...

    with TestClient(app) as client:
        yield client


async def test_async_test_beside_test_client_is_told_the_alternatives(shop, client):
    with pytest.raises(TransactionError, match=r"TestClient.* `def` test.*httpx\.ASGITransport"):
        async with shop.transaction():
            pass


def test_sync_rollback_of_async_endpoint_is_told_the_alternative(shop, client):
    with (
        rolled_back_blocking(shop),
        pytest.raises(TransactionError, match=r"`rolled_back`.*httpx\.ASGITransport"),
    ):
        client.post("/")
