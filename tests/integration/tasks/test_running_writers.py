"""Returning aborts while a task or thread that has written still runs, and only then."""

from __future__ import annotations

import asyncio
import threading
from concurrent.futures import ThreadPoolExecutor
from contextvars import copy_context
from functools import partial

import anyio
import asyncpg
import httpx
import psycopg
import pytest
from asgiref.sync import async_to_sync, sync_to_async
from fastapi import BackgroundTasks, Depends, Response
from fastapi.responses import StreamingResponse

from syncpoint import TransactionAborted, TransactionError
from tests.integration.tasks.shop import INSERT, add_passing_middleware, open_shop
from tests.support.waiting import PATIENCE, until

RUNNING = r"the task .*transfer, which had written in its transaction, was still running.*TaskGroup"


class HalfTransfer:
    """A task that makes one write at once, and another only in `finish`."""

    def __init__(self, shop, debit):
        self._shop = shop
        self._debit = debit
        self._is_halfway = asyncio.Event()
        self._may_continue = asyncio.Event()

    async def transfer(self):
        await self._debit("debit")
        self._is_halfway.set()
        await self._may_continue.wait()
        await self._shop.write_in_session("credit")

    async def start(self):
        self._task = asyncio.create_task(self.transfer())
        await until(lambda: self._is_halfway.is_set() or self._task.done())

    async def finish(self):
        self._may_continue.set()
        with pytest.raises(TransactionError, match="had written in it"):
            await self._task


async def test_return_aborts_after_any_kind_of_write(postgres_server):
    def define(shop):
        @shop.sagas.saga
        async def wait_for_note() -> None:
            await shop.sagas.event("note", str)

        sagas.append(wait_for_note)

    async def send_event(text):
        await waiting.send("note", text)

    async def copy(text):
        cursor = (await shop.raw.connection()).cursor()
        async with cursor.copy("COPY note (text) FROM STDIN") as rows:
            await rows.write_row((text,))

    async def write_on_enlisted(text):
        await shop.raw.enlist(own)
        await own.execute(INSERT, (text,))

    async def write_on_enlisted_asyncpg(text):
        await shop.raw.enlist(own_asyncpg)
        await own_asyncpg.execute("INSERT INTO note (text) VALUES ($1)", text)

    sagas = []
    async with (
        open_shop(postgres_server, define=define) as shop,
        await psycopg.AsyncConnection.connect(shop.urls["raw"]) as own,
        asyncpg.create_pool(shop.urls["raw"], min_size=1) as pool,
        pool.acquire() as own_asyncpg,
    ):
        waiting = await sagas[0].start()
        others = send_event, copy, write_on_enlisted, write_on_enlisted_asyncpg
        for debit in (*shop.write_async.values(), *others):
            half = HalfTransfer(shop, debit)
            with pytest.raises(TransactionAborted, match=RUNNING):
                async with shop.coordinator.transaction():
                    await half.start()
            await half.finish()
        assert await shop.count() == {}


@pytest.mark.parametrize("has_middleware", [False, True])
async def test_response_of_a_called_service_aborts(has_middleware, shop):
    half = HalfTransfer(shop, shop.write_in_session)

    @shop.app.post("/transfer")
    async def start():
        await shop.write_on_connection("request")
        await half.start()

    if has_middleware:
        add_passing_middleware(shop.app)
    with pytest.raises(TransactionAborted, match=RUNNING):
        async with shop.coordinator.transaction():
            await shop.client.post("/transfer")
    await half.finish()
    assert await shop.count() == {}


async def in_task_group(write):
    async with asyncio.TaskGroup() as group:
        group.create_task(write)


IN_SUBTASK = {
    "TaskGroup": in_task_group,
    "gather": asyncio.gather,
    "wait": lambda write: asyncio.wait([asyncio.ensure_future(write)]),
    "wait_for": lambda write: asyncio.wait_for(write, PATIENCE),
    "shield": asyncio.shield,
    "create_task": asyncio.ensure_future,
    "nested": lambda write: asyncio.wait_for(asyncio.gather(in_task_group(write)), PATIENCE),
}


async def test_return_aborts_after_a_write_in_a_finished_subtask(shop):
    for run in IN_SUBTASK.values():
        half = HalfTransfer(shop, lambda text, run=run: run(shop.write_in_session(text)))
        with pytest.raises(TransactionAborted, match=RUNNING):
            async with shop.coordinator.transaction():
                await half.start()
        await half.finish()
    assert await shop.count() == {}


async def test_task_that_runs_beside_finished_writers_does_not_abort(shop):
    async def observe(task):
        await task
        await has_ended.wait()

    has_ended = asyncio.Event()
    outside = copy_context()
    async with shop.coordinator.transaction():
        idle = asyncio.create_task(has_ended.wait())
        write = asyncio.create_task(shop.write_on_connection("observed"))
        write.add_done_callback(lambda _: idle.done())
        observer = asyncio.create_task(observe(write), context=outside)
        await asyncio.gather(write)
    has_ended.set()
    await asyncio.gather(idle, observer)
    assert await shop.count() == {"observed": 1}


async def test_tasks_that_share_a_context_commit(shop):
    async def write_in_subtask():
        await asyncio.create_task(shop.write_on_connection("shared"), context=shared)

    async with shop.coordinator.transaction():
        shared = copy_context()
        await asyncio.create_task(write_in_subtask(), context=shared)
    assert await shop.count() == {"shared": 1}


@pytest.mark.parametrize("is_called", [False, True])
async def test_return_aborts_while_a_thread_that_has_written_runs(is_called, shop):
    def transfer(debit):
        debit("debit")
        is_halfway.set()
        may_continue.wait(PATIENCE)
        shop.write_in_sync_session("credit")

    @shop.app.post("/transfer")
    def start():
        jobs.append(pool.submit(copy_context().run, transfer, debit))
        is_halfway.wait(PATIENCE)

    body = partial(shop.sync_client.post, "/transfer") if is_called else start
    for kind in ("connection", "session", "outbox") if is_called else shop.write_sync:
        debit = shop.write_sync[kind]
        jobs = []
        is_halfway = threading.Event()
        may_continue = threading.Event()
        with ThreadPoolExecutor(1, "mover") as pool:
            try:
                with pytest.raises(TransactionAborted, match="the thread mover_0, which had writ"):
                    await asyncio.to_thread(shop.coordinator.transactional(body))
            finally:
                may_continue.set()
        assert isinstance(jobs[0].exception(), TransactionError)
    assert await shop.count() == {}


async def test_threads_that_have_finished_their_writes_commit(shop):
    def in_busy_pool(write):
        pool.submit(copy_context().run, write).result()
        pool.submit(copy_context().run, has_ended.wait, PATIENCE)

    def in_thread(write):
        thread = threading.Thread(target=copy_context().run, args=(write,))
        thread.start()
        thread.join()

    ways = {
        "idle pool": lambda write: pool.submit(copy_context().run, write).result(),
        "busy pool": in_busy_pool,
        "thread": in_thread,
        "asgiref": lambda write: async_to_sync(sync_to_async(write, thread_sensitive=False))(),
    }
    with ThreadPoolExecutor(1) as pool:
        for name, run in ways.items():
            for write in shop.write_sync.values():
                has_ended = threading.Event()
                await asyncio.to_thread(shop.coordinator.transactional(run), partial(write, name))
                has_ended.set()
    assert await shop.count() == dict.fromkeys(ways, len(shop.write_sync))


@pytest.mark.filterwarnings("ignore:starlette.middleware.wsgi is deprecated")
async def test_thread_of_a_wsgi_adapter_may_outlast_its_response(shop):
    from starlette.middleware.wsgi import WSGIMiddleware

    def app(environ, start_response):
        shop.write_in_sync_session("order")
        start_response("200 OK", [])
        return [b"done"]

    def hold_thread(run):
        def held(*args):
            result = run(*args)
            if isinstance(args[-1], dict) and args[-1].get("body") == b"":
                has_answered.wait(PATIENCE)
            return result

        return held

    has_answered = threading.Event()
    shop.app.mount("/wsgi", WSGIMiddleware(app))
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(anyio.from_thread, "run", hold_thread(anyio.from_thread.run))
        try:
            async with shop.coordinator.transaction():
                await shop.client.post("/wsgi/order")
        finally:
            has_answered.set()
    assert await shop.count() == {"order": 1}


async def test_finished_writers_commit(shop):
    async def in_anyio_group(write):
        async with anyio.create_task_group() as group:
            group.start_soon(lambda: write)

    async def until_it_signals(write):
        async def run():
            await write
            has_written.set()

        has_written = asyncio.Event()
        started.append(asyncio.create_task(run()))
        await has_written.wait()

    ways = {**IN_SUBTASK, "anyio": in_anyio_group, "signal": until_it_signals}
    started = []
    for name, run in ways.items():
        for write in shop.write_async.values():
            async with shop.coordinator.transaction():
                await run(write(name))
    assert await shop.count() == dict.fromkeys(ways, len(shop.write_async))


async def stream():
    yield b"first"
    yield b"second"


@pytest.mark.parametrize("is_nested", [False, True])
@pytest.mark.parametrize("reads_body", [False, True])
async def test_transaction_around_call_next_commits(reads_body, is_nested, shop):
    async def clean_up():
        yield
        await until(lambda: committed)

    @shop.app.post("/order", dependencies=[Depends(clean_up)])
    async def order(background: BackgroundTasks, is_streamed: bool):
        await shop.write_in_session("order")
        background.add_task(shop.read_in_session)
        return StreamingResponse(stream()) if is_streamed else Response(b"done")

    async def audit(request, call_next):
        await shop.write_in_session("audit")
        return await call_next(request)

    async def run_in_transaction(request, call_next):
        async with shop.coordinator.transaction():
            response = await call_next(request)
            if reads_body:
                response = Response(b"".join([part async for part in response.body_iterator]))
                await shop.read_in_session()
        committed.append(True)
        return response

    if is_nested:
        shop.app.middleware("http")(audit)
    shop.app.middleware("http")(run_in_transaction)
    async with httpx.AsyncClient(base_url=shop.url) as client:
        for is_streamed in (False, True):
            committed = []
            (await client.post("/order", params={"is_streamed": is_streamed})).raise_for_status()
    counts = await shop.count()
    assert (counts["order"], counts["audit"]) == (2, 2 * is_nested)


async def test_middleware_that_stops_waiting_for_its_endpoint_aborts(shop):
    has_written = asyncio.Event()
    has_ended = asyncio.Event()

    @shop.app.post("/order")
    async def order():
        await shop.write_in_session("debit")
        has_written.set()
        await has_ended.wait()

    @shop.app.middleware("http")
    async def give_up(request, call_next):
        with pytest.raises(TransactionAborted, match="which had written"):
            async with shop.coordinator.transaction():
                waiting = asyncio.create_task(call_next(request))
                await has_written.wait()
        has_ended.set()
        return await waiting

    async with httpx.AsyncClient(base_url=shop.url) as client:
        (await client.post("/order")).raise_for_status()
    assert await shop.count() == {}


@pytest.mark.parametrize("middleware", ["none", "call_next", "subtask", "sibling"])
async def test_called_service_that_responds_in_another_task_commits(middleware, shop):
    def audit_and_run_in_subtask(app):
        async def run(scope, receive, send):
            await shop.write_in_session("audit")
            await asyncio.create_task(app(scope, receive, send))

        return run

    def audit_beside_subtask(app):
        async def run(scope, receive, send):
            async def respond():
                await until(audit.done)
                await app(scope, receive, send)

            audit = asyncio.create_task(shop.write_in_session("audit"))
            await asyncio.gather(audit, respond())

        return run

    @shop.app.post("/order")
    async def order(is_streamed: bool):
        await shop.write_in_session("order")
        return StreamingResponse(stream()) if is_streamed else Response(b"done")

    if middleware == "call_next":
        add_passing_middleware(shop.app)
    elif middleware != "none":
        is_sibling = middleware == "sibling"
        shop.app.add_middleware(audit_beside_subtask if is_sibling else audit_and_run_in_subtask)
        shop.app.user_middleware.reverse()  # inside the transaction's
    for is_streamed in (False, middleware != "sibling"):  # anyio hides who awaits a stream
        async with shop.coordinator.transaction():
            await shop.client.post("/order", params={"is_streamed": is_streamed})
    assert (await shop.count())["order"] == 2
