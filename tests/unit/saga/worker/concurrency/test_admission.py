"""A call counts as made only once it is admitted, and a stopping worker admits none."""

from __future__ import annotations

import asyncio
import secrets
from collections.abc import AsyncIterator, Callable
from contextlib import AsyncExitStack
from typing import Any

import pytest

from syncpoint import Coordinator, SagaCompensated, Sagas, Settings, TransactionError, Unknown
from syncpoint.saga.journal.store import read_entries
from syncpoint.testing import Memory
from tests.support.virtual_time import virtual_clock
from tests.support.waiting import until

pytestmark = virtual_clock


class Worker:
    """A process whose steps `book` and `charge` share one permit."""

    def __init__(self, url: str, calls: list[str], *, run: bool) -> None:
        self.coordinator = Coordinator(url, cluster="shop", settings=Settings(drain_timeout=300))
        sagas = Sagas(self.coordinator, service="shop", run=run)
        self.sagas = sagas
        limit = sagas.limit("provider", concurrency=1)

        async def work(name: str, seconds: float) -> None:
            calls.append(name)
            await asyncio.sleep(seconds)

        book = sagas.step(name="book", limit=limit)(work)
        charge = sagas.step(name="charge", limit=limit, pivot=True)(work)
        pack = sagas.step(name="pack", harmless=True)(work)

        @book.compensation
        async def unbook(result: Unknown | None, name: str, seconds: float) -> None:
            calls.append(f"undo {name}")

        @sagas.step(harmless=True, attempts=2, backoff=100)
        async def fail() -> None:
            calls.append("fail")
            raise ConnectionError

        @sagas.saga
        async def trip(name: str, seconds: float) -> None:
            await book(name, seconds)

        @sagas.saga(timeout=10)
        async def payment() -> None:
            await charge("card", 0)

        @sagas.saga
        async def offer() -> str:
            outcome = "paid"
            try:
                async with asyncio.timeout(5):
                    await charge("card", 0)
            except TimeoutError:
                outcome = "expired"
            await pack(outcome, 0)
            await asyncio.sleep(30)
            return outcome

        @sagas.saga
        async def parcel() -> None:
            await pack("pack", 2)
            await pack("ship", 0)

        @sagas.saga
        async def failure() -> None:
            await fail()

    async def start(self, function: str, *arguments: object) -> Any:
        return await self.sagas._registry.functions[function].start(*arguments)

    async def stop(self, how: str) -> None:
        if how == "crash":
            self.sagas._runtime.abort(TransactionError("killed"))
        await self.coordinator.close()


@pytest.fixture
def calls() -> list[str]:
    return []


@pytest.fixture
async def open_worker(calls: list[str]) -> AsyncIterator[Callable[..., Any]]:
    url = f"memory:{secrets.token_hex(8)}"
    async with AsyncExitStack() as stack:

        async def open_worker(*, run: bool = True) -> Worker:
            worker = Worker(url, calls, run=run)
            await stack.enter_async_context(worker.coordinator)
            return worker

        yield open_worker


@pytest.fixture
async def busy(open_worker, calls) -> Worker:
    """Return a worker that holds the permit for 20 seconds."""
    worker = await open_worker()
    await worker.start("trip", "first", 20)
    await until(lambda: calls)
    return worker


@pytest.mark.parametrize("start", [("trip", "second", 0), ("payment",)])
async def test_cancelled_waiting_call_is_neither_made_nor_undone(busy, calls, start) -> None:
    handle = await busy.start(*start)
    await asyncio.sleep(2)
    await handle.cancel("a mistake")
    with pytest.raises(SagaCompensated, match="a mistake"):
        await handle.result()
    assert calls == ["first"]


@pytest.mark.parametrize(
    ("how", "seconds", "undone"),
    [("close", 0.1, []), ("crash", 2, []), ("crash", 0.1, ["undo second"])],
)
async def test_next_owner_undoes_call_unless_its_wait_is_recorded(
    busy, open_worker, calls, how, seconds, undone
) -> None:
    other = await open_worker()
    handle = busy.sagas.handle((await other.start("trip", "second", 0)).id)
    await asyncio.sleep(seconds)
    await other.stop(how)
    await handle.cancel("a mistake")
    with pytest.raises(SagaCompensated):
        await handle.result()
    assert calls == ["first", *undone]


async def test_waiting_pivot_yields_to_deadline(busy, calls) -> None:
    with pytest.raises(SagaCompensated, match="longer than 10 s"):
        await (await busy.start("payment")).result()
    assert calls == ["first"]


@pytest.mark.parametrize("seconds", [2, 7])
async def test_waiting_pivot_yields_to_timeout_across_takeover(
    busy, open_worker, calls, seconds
) -> None:
    handle = await busy.start("offer")
    await asyncio.sleep(seconds)
    await busy.stop("close")
    assert await (await open_worker()).sagas.handle(handle.id).result() == "expired"
    assert calls == ["first", "expired"]


async def test_stopping_worker_releases_idle_saga_beside_long_step(
    busy, open_worker, calls
) -> None:
    handle = await busy.start("parcel")
    await until(lambda: "pack" in calls)
    other = await open_worker()
    closing = asyncio.create_task(busy.stop("close"))
    await other.sagas.handle(handle.id).result()
    assert not closing.done()
    await closing
    assert calls == ["first", "pack", "ship"]


async def test_stopping_worker_releases_saga_after_losing_an_append(
    busy, open_worker, calls, monkeypatch
) -> None:
    handle = await busy.start("trip", "second", 0)
    await asyncio.sleep(2)
    other = (await open_worker()).sagas.handle(handle.id)
    journal = busy.sagas._runtime.engine().journal
    append = journal.append

    async def append_after_cancellation(*args: Any, **kwargs: Any) -> Any:
        monkeypatch.undo()
        await other.cancel("a mistake")
        return await append(*args, **kwargs)

    monkeypatch.setattr(journal, "append", append_after_cancellation)
    closing = asyncio.create_task(busy.stop("close"))
    with pytest.raises(SagaCompensated):
        await other.result()
    assert not closing.done()
    await closing
    assert calls == ["first"]


async def test_long_backoff_is_neither_cut_nor_restarted(open_worker, calls) -> None:
    worker = await open_worker()
    await worker.start("failure")
    await asyncio.sleep(50)
    await worker.stop("close")
    await open_worker()
    await asyncio.sleep(49)
    assert calls == ["fail"]
    await until(lambda: len(calls) == 2, timeout=5)


async def test_timeout_around_first_step_excludes_wait_for_worker(open_worker, calls) -> None:
    handle = await (await open_worker(run=False)).sagas.enqueue("offer")
    await asyncio.sleep(7)
    worker = await open_worker()
    await until(lambda: calls)
    await worker.stop("close")
    await open_worker()
    assert await handle.result() == "paid"


async def test_short_wait_adds_no_entry(open_worker) -> None:
    worker = await open_worker()
    handle = await worker.start("trip", "first", 0)
    await handle.result()
    journal = worker.sagas._runtime.engine().journal
    assert len(await read_entries(journal, (await journal.find_saga(handle.id)).start.run)) == 2


async def test_wait_for_transaction_slot_is_outside_timeout() -> None:
    settings = Settings(max_concurrency=1)
    coordinator = Coordinator(
        "memory:", cluster="shop", participants=[Memory("stock")], settings=settings
    )
    sagas = Sagas(coordinator)

    @sagas.step(transactional=True, pivot=True, timeout=15, attempts=1)
    async def sell() -> None:
        async with coordinator.transaction() as transaction:
            await transaction.admit()
            await asyncio.sleep(10)

    @sagas.saga
    async def sale() -> None:
        await sell()

    async with coordinator:
        await asyncio.gather(*(sale() for _ in range(6)))
        assert coordinator._require_engine().limiter.in_use == 0


async def test_steps_that_use_no_database_do_not_keep_their_slots() -> None:
    settings = Settings(max_concurrency=1)
    coordinator = Coordinator(
        "memory:", cluster="shop", participants=[Memory("stock")], settings=settings
    )
    sagas = Sagas(coordinator)
    both = asyncio.Barrier(2)

    @sagas.step(transactional=True, pivot=True, attempts=1)
    async def meet() -> int:
        return await both.wait()

    @sagas.saga
    async def meeting() -> int:
        return await meet()

    async with coordinator:
        assert sorted(await asyncio.gather(meeting(), meeting())) == [0, 1]
