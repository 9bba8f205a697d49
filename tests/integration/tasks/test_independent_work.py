"""Work that only inherits the context of a transaction keeps working after its end."""

from __future__ import annotations

import asyncio
import contextvars
import gc
import weakref
from collections import Counter
from contextlib import ExitStack, nullcontext, suppress
from functools import partial

import httpx
import psycopg
import pytest
from fastapi import BackgroundTasks, Depends, HTTPException, Request, Response

from syncpoint import OutcomeUnknown, Sagas, TransactionAborted, TransactionError
from syncpoint.coordinator.transaction.context import current
from syncpoint.testing import unreachable
from tests.integration.tasks.shop import INSERT, add_passing_middleware
from tests.integration.tasks.table import Failure
from tests.support.servers.postgres import query
from tests.support.waiting import until, until_blocking


async def outlive(shop, work, *, before=None, fails=True, context=None):
    """Start a task in a transaction that has written, and let it `work` after the end."""
    is_waiting = asyncio.Event()
    has_ended = asyncio.Event()

    async def run_task():
        if before is not None:
            await before()
        is_waiting.set()
        await has_ended.wait()
        await work()

    @shop.coordinator.transactional
    async def request():
        await shop.write_in_session("request")
        started.append(asyncio.create_task(run_task(), context=context))
        await is_waiting.wait()
        if fails:
            raise Failure

    started = []
    with suppress(Failure):
        await request()
    has_ended.set()
    await started[0]


async def test_task_continues_after_a_commit(shop, take_warnings):
    after = partial(shop.write_in_session, "after")
    await outlive(shop, after, before=shop.read_in_session, fails=False)
    assert await shop.count() == {"request": 1, "after": 1}
    assert take_warnings() == []


async def test_task_that_has_only_read_is_refused(shop, take_warnings):
    with pytest.raises(TransactionError, match=r"was started in it.*contextvars.Context\(\)"):
        await outlive(shop, lambda: shop.write_in_session("late"), before=shop.read_in_session)
    assert await shop.count() == {}
    assert take_warnings() == []


async def test_callback_of_an_asynchronous_function_writes_with_one_warning(shop, take_warnings):
    @shop.coordinator.transactional
    async def request():
        has_ended.add_done_callback(write)
        raise Failure

    def write(_):
        writes.append(asyncio.create_task(shop.write_in_session("late")))

    for _ in range(2):
        writes = []
        has_ended = asyncio.get_running_loop().create_future()
        with suppress(Failure):
            await request()
        await asyncio.sleep(0)
        has_ended.set_result(None)
        await asyncio.gather(*await until(writes.copy))
    assert await shop.count() == {"late": 2}
    (warning,) = take_warnings()
    assert warning.what == "task-outlived-abort"
    assert "request" in warning.function


@pytest.mark.parametrize("propagation", ["requires_new", "not_supported"])
async def test_propagation_opts_out(propagation, shop, take_warnings):
    audit = shop.coordinator.transactional(propagation=propagation)(shop.write_in_session)
    await outlive(shop, lambda: audit("audit"), before=lambda: shop.write_in_session("before"))
    assert await shop.count() == {"audit": 1}
    assert take_warnings() == []


async def test_fresh_context_opts_out(shop, take_warnings):
    await outlive(shop, lambda: shop.write_in_session("audit"), context=contextvars.Context())
    assert await shop.count() == {"audit": 1}
    assert take_warnings() == []


async def test_transaction_refuses_subtasks_that_start_after_the_abort(shop):
    with pytest.raises(TransactionError, match="was started in it"):
        await outlive(shop, lambda: asyncio.gather(shop.write_in_session("subtask")))
    assert await shop.count() == {}


@pytest.mark.parametrize("propagation", ["requires_new", "not_supported"])
async def test_transaction_refuses_a_task_that_was_independent_during_the_abort(propagation, shop):
    is_independent = asyncio.Event()
    has_ended = asyncio.Event()

    @shop.coordinator.transactional(propagation=propagation)
    async def audit():
        is_independent.set()
        await has_ended.wait()
        await shop.write_in_session("audit")

    async def credit():
        await audit()
        await shop.write_in_session("credit")

    with suppress(Failure):
        async with shop.coordinator.transaction():
            task = asyncio.create_task(credit())
            await is_independent.wait()
            raise Failure
    has_ended.set()
    with pytest.raises(TransactionError, match="was started in it"):
        await task
    assert await shop.count() == {"audit": 1}


async def test_supports_does_not_hide_a_write_after_the_abort(shop):
    write = shop.coordinator.transactional(propagation="supports")(shop.write_in_session)
    with pytest.raises(TransactionError, match="was started in it"):
        await outlive(shop, lambda: write("late"))
    assert await shop.count() == {}


@pytest.mark.parametrize("fails", [False, True])
@pytest.mark.parametrize("kind", ["session", "object", "thread"])
async def test_transaction_delays_a_write_until_the_outcome(kind, fails, shop, take_warnings):
    url = shop.urls["raw"]
    query(url, "ALTER TABLE note ADD UNIQUE (text) DEFERRABLE INITIALLY DEFERRED")
    shop.write_async["thread"] = lambda text: asyncio.to_thread(shop.write_in_sync_session, text)

    async def write_during_prepare(transaction):
        await until(lambda: transaction.is_over)
        callbacks = transaction.hooks.after_end
        count = len(callbacks)
        write = asyncio.create_task(shop.write_async[kind]("during"))
        await until(lambda: write.done() or len(callbacks) > count)
        await (rival.commit() if fails else rival.rollback())
        await write

    async with await psycopg.AsyncConnection.connect(url) as rival:
        await rival.execute(INSERT, ("same",))  # the check of the constraint waits for it
        with suppress(TransactionAborted):
            async with shop.coordinator.transaction() as transaction:
                await shop.write_on_connection("same")
                task = asyncio.create_task(write_during_prepare(transaction))
        with pytest.raises(TransactionError, match="started in it") if fails else nullcontext():
            await task
    assert await shop.count() == Counter(same=1, during=not fails)
    assert take_warnings() == []
    assert shop.async_engine.pool.checkedout() == shop.sync_engine.pool.checkedout() == 0


@pytest.mark.usefixtures("no_slow_transactions")
@pytest.mark.parametrize("kind", ["session", "nested"])
async def test_transaction_refuses_a_task_after_an_unknown_outcome(kind, shop):
    has_ended = asyncio.Event()

    async def write_later():
        await has_ended.wait()
        await shop.write_async[kind]("after")

    with ExitStack() as faults:
        faults.enter_context(pytest.raises(OutcomeUnknown))
        async with shop.coordinator.transaction() as transaction:
            await shop.write_in_session("before")
            task = asyncio.create_task(write_later())
            ((database, _),) = transaction.list_local_branches()
            faults.enter_context(unreachable(database))
    has_ended.set()
    with pytest.raises(TransactionError, match="no known outcome"):
        await task
    assert await shop.count() == Counter()


@pytest.mark.usefixtures("take_warnings")
async def test_refused_worker_is_logged_once_with_the_remedy(shop, caplog):
    async def work():
        for write in (shop.write_in_session, shop.add_object, shop.write_async["nested"]):
            with pytest.raises(TransactionError, match="had written"):
                await write("later")

    await outlive(shop, work, before=lambda: shop.write_in_session("first"))
    (warning,) = [r for r in caplog.records if getattr(r, "what", "") == "refused-after-abort"]
    assert "request" in warning.function
    assert "shop.py" in warning.place
    assert "context=contextvars.Context()" in warning.message


async def test_task_that_restarts_itself_does_not_keep_earlier_transactions(shop):
    transactions = weakref.WeakSet()
    sizes = []

    @shop.coordinator.transactional
    async def schedule():
        asyncio.current_task().add_done_callback(restart)

    def restart(_):
        latest[:] = [asyncio.create_task(tick())]

    async def tick():
        with suppress(Failure):
            async with shop.coordinator.transaction() as transaction:
                transactions.add(transaction)
                if next(remaining, False):
                    await schedule()
                    raise Failure
                gc.collect()
                sizes.append(len(transactions))

    latest = []
    remaining = iter([True] * 30)
    await asyncio.create_task(tick())
    await until(lambda: sizes)
    await latest[0]
    assert sizes[0] < 10


async def test_saga_worker_that_first_starts_in_an_aborted_transaction_runs(shop, take_warnings):
    sagas = Sagas(shop.coordinator)

    @sagas.step(pivot=True, transactional=True)
    async def store(text: str) -> None:
        await shop.write_in_session(text)

    @sagas.saga
    async def store_later(text: str) -> None:
        await store(text)

    with suppress(Failure):
        async with shop.coordinator.transaction():
            await store_later.enqueue("aborted")
            raise Failure
    await (await store_later.enqueue("later")).result()
    assert await shop.count() == {"later": 1}
    assert take_warnings() == []


async def test_abort_hook_writes(shop, take_warnings):
    with suppress(Failure):
        async with shop.coordinator.transaction() as transaction:
            await shop.write_in_session("request")
            transaction.after_end(lambda _: shop.write_in_session("hook"))
            raise Failure
    assert await shop.count() == {"hook": 1}
    assert take_warnings() == []


async def test_return_while_a_joined_function_runs(shop):
    is_halfway = asyncio.Event()
    has_returned = asyncio.Event()
    transfers = []

    @shop.coordinator.transactional
    async def transfer():
        await shop.write_in_session("debit")
        is_halfway.set()
        await has_returned.wait()
        await shop.write_in_session("credit")

    @shop.coordinator.transactional
    async def request():
        transfers.append(asyncio.create_task(transfer()))
        await is_halfway.wait()

    (returned,) = await asyncio.gather(request(), return_exceptions=True)
    has_returned.set()
    await asyncio.gather(*transfers, return_exceptions=True)
    assert isinstance(returned, TransactionAborted)
    assert "transfer(), which had joined" in str(returned)
    assert "TaskGroup" in str(returned)
    assert await shop.count() == {}


@pytest.mark.parametrize("status", [200, 422])
@pytest.mark.parametrize("has_middleware", [False, True])
@pytest.mark.parametrize("is_sync", [False, True])
async def test_background_tasks_of_a_called_service(
    is_sync, status, has_middleware, shop, take_warnings
):
    async def join():
        async with shop.coordinator.transaction():
            yield

    async def write_later():
        await until(has_answered.is_set)
        await shop.write_in_session("background")

    def write_later_in_thread():
        until_blocking(has_answered.is_set)
        shop.write_in_sync_session("background")

    @shop.app.post("/order", dependencies=[Depends(join)])
    async def order(background: BackgroundTasks):
        await shop.write_in_session("order")
        background.add_task(write_later_in_thread if is_sync else write_later)
        return Response(status_code=status)

    has_answered = asyncio.Event()
    if has_middleware:
        add_passing_middleware(shop.app)
    with suppress(TransactionAborted):
        async with shop.coordinator.transaction():
            await shop.client.post("/order")
    has_answered.set()

    async def count_after_background():
        counts = await shop.count()
        return counts["background"] and counts

    assert (await until(count_after_background))["order"] == (status == 200)
    assert take_warnings() == []


@pytest.mark.parametrize("is_sync", [False, True])
async def test_subtask_of_a_background_task_is_independent(is_sync, shop):
    async def join():
        async with shop.coordinator.transaction():
            yield

    def write():
        shop.write_in_sync_session("order")

    async def write_later():
        await has_answered.wait()
        errors.extend(await asyncio.gather(shop.write_in_session("sub"), return_exceptions=True))

    @shop.app.post("/order", dependencies=[Depends(write if is_sync else join)])
    async def order(background: BackgroundTasks):
        background.add_task(write_later)
        return Response(status_code=422)

    errors = []
    has_answered = asyncio.Event()
    add_passing_middleware(shop.app)
    with suppress(TransactionAborted):
        async with shop.coordinator.transaction():
            await shop.client.post("/order")
    has_answered.set()
    assert await until(lambda: errors) == [None]
    assert await shop.count() == {"sub": 1}


@pytest.mark.parametrize("has_middleware", [False, True])
async def test_next_request_on_a_uvicorn_connection(has_middleware, shop):
    inherited = []
    received = bytearray()

    async def send_body():
        yield bytes(500_000)
        await until(lambda: len(received) == 500_000)
        yield b"too short to pause the socket again"

    @shop.app.post("/upload")
    @shop.coordinator.transactional
    async def upload(request: Request):
        async for chunk in request.stream():  # resumes reading, in the transaction's context
            received.extend(chunk)
        raise HTTPException(422)

    @shop.app.post("/next")
    async def write():
        inherited.append(current())
        await asyncio.gather(shop.write_in_session("session"), shop.write_async["nested"]("nested"))

    shop.app.user_middleware.clear()
    if has_middleware:
        add_passing_middleware(shop.app)
    async with httpx.AsyncClient(base_url=shop.url) as client:
        await client.post("/upload", content=send_body())
        (await client.post("/next")).raise_for_status()
    assert inherited == [None]
    assert await shop.count() == {"session": 1, "nested": 1}


async def test_task_that_a_callback_of_an_aborted_transaction_starts(shop):
    event = asyncio.get_running_loop().create_future()
    tasks = []

    async def write():
        assert current() is not None
        await shop.write_in_session("session")

    with pytest.raises(KeyError):
        async with shop.coordinator.transaction():
            event.add_done_callback(lambda _: tasks.append(asyncio.create_task(write())))
            raise KeyError
    event.set_result(None)
    await until(lambda: tasks)
    await tasks[0]
    assert await shop.count() == {"session": 1}
