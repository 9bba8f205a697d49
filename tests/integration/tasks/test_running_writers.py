"""Returning aborts while a task that has written still runs, and only then."""

from __future__ import annotations

import asyncio

import anyio
import asyncpg
import httpx
import psycopg
import pytest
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


async def test_finished_writers_commit(shop):
    async def in_task_group(write):
        async with asyncio.TaskGroup() as group:
            group.create_task(write)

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

    ways = {
        "TaskGroup": in_task_group,
        "anyio": in_anyio_group,
        "gather": asyncio.gather,
        "wait_for": lambda write: asyncio.wait_for(write, PATIENCE),
        "shield": asyncio.shield,
        "signal": until_it_signals,
    }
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


@pytest.mark.parametrize("middleware", ["none", "call_next", "subtask"])
async def test_called_service_that_responds_in_another_task_commits(middleware, shop):
    def audit_and_run_in_subtask(app):
        async def run(scope, receive, send):
            await shop.write_in_session("audit")
            await asyncio.create_task(app(scope, receive, send))

        return run

    @shop.app.post("/order")
    async def order(is_streamed: bool):
        await shop.write_in_session("order")
        return StreamingResponse(stream()) if is_streamed else Response(b"done")

    if middleware == "call_next":
        add_passing_middleware(shop.app)
    elif middleware == "subtask":
        shop.app.add_middleware(audit_and_run_in_subtask)
        shop.app.user_middleware.reverse()  # inside the transaction's
    for is_streamed in (False, True):
        async with shop.coordinator.transaction():
            await shop.client.post("/order", params={"is_streamed": is_streamed})
    assert (await shop.count())["order"] == 2
