"""A step's saga id, attempt number, heartbeats and `retry_after`."""

from __future__ import annotations

import asyncio
from datetime import UTC, datetime, timedelta
from email.utils import format_datetime

import httpx
import pytest

from syncpoint import Coordinator, SagaCompensated, Sagas, TransactionError, Unknown
from syncpoint.saga.core.marks import list_active_steps
from syncpoint.saga.core.model import JournalEntry, OwnerChanged, SagaResumed
from syncpoint.saga.core.state import SagaJournalState
from syncpoint.saga.journal.store import append_events, read_entries
from syncpoint.saga.worker import driver
from syncpoint.saga.worker.steps import step_context
from syncpoint.testing import FAST_SETTINGS, Memory, retry_limit, saga_clock
from tests.integration.howto.page import DOCS, blocks
from tests.support.virtual_time import virtual_clock
from tests.support.waiting import until, until_blocking

pytestmark = virtual_clock


@pytest.fixture
def stock():
    return Memory("stock")


@pytest.fixture
def coordinator(stock):
    return Coordinator("memory:", cluster="shop", participants=[stock], settings=FAST_SETTINGS)


@pytest.fixture
def sagas(coordinator):
    return Sagas(coordinator, backoff=0.01)


def define_saga(sagas, step):
    @sagas.saga
    async def order() -> None:
        await step()

    return order.with_id("order-1")


async def read_journal(sagas) -> list[JournalEntry]:
    journal = sagas._runtime.engine().journal
    return await read_entries(journal, (await journal.find_saga("order-1")).start.run)


async def count_failures(sagas) -> int:
    steps = list_active_steps(SagaJournalState.from_entries(await read_journal(sagas)))
    return sum(step.forward.failures for step in steps)


def sum_counter(coordinator, name):
    return sum(
        getattr(step, name) for step in coordinator._require_engine().stats.sagas.steps.values()
    )


@pytest.mark.parametrize("is_coroutine", [True, False])
async def test_step_and_compensation_read_id_and_attempt(coordinator, sagas, is_coroutine):
    seen = []

    def work(name):
        seen.append((name, sagas.saga_id(), sagas.attempt()))
        if name == "book" or sagas.attempt() == 1:
            raise ValueError("busy")

    def book() -> None:
        work("book")

    def cancel(result: Unknown | None) -> None:
        work("cancel")

    async def book_async() -> None:
        work("book")

    async def cancel_async(result: Unknown | None) -> None:
        work("cancel")

    step = sagas.step(attempts=3, exhausted="compensate")(book_async if is_coroutine else book)
    step.compensation(cancel_async if is_coroutine else cancel)
    order = define_saga(sagas, step)
    async with coordinator:
        with pytest.raises(SagaCompensated):
            await order()
    assert seen == [
        *(("book", "order-1", number) for number in (1, 2, 3)),
        *(("cancel", "order-1", number) for number in (1, 2)),
    ]


@pytest.mark.parametrize("name", ["saga_id", "attempt", "heartbeat", "retry_after"])
def test_call_outside_step_is_refused(name):
    with pytest.raises(TransactionError, match=rf"sagas.{name}\(\) belongs to a step"):
        getattr(Sagas, name)(*[1] * (name == "retry_after"))


async def test_thread_sends_heartbeat(coordinator, sagas, monkeypatch):
    monkeypatch.setattr(driver, "HEARTBEAT_INTERVAL", 0)

    @sagas.step(harmless=True)
    def export() -> None:
        sagas.heartbeat()
        until_blocking(lambda: sum(step.heartbeats for step in [*counters.values()]))

    order = define_saga(sagas, export)
    async with coordinator:
        counters = coordinator._require_engine().stats.sagas.steps
        await order()
        renewal = OwnerChanged(coordinator._require_engine().member, is_renewal=True)
        assert sum(renewal in entry.events for entry in await read_journal(sagas)) == 1


NOW = datetime(2027, 1, 5, 8, 0, tzinfo=UTC)


@pytest.mark.parametrize(
    ("when", "seconds"),
    [
        (" 120 ", 120),
        (1.5, 1.5),
        (timedelta(minutes=2), 120),
        (NOW + timedelta(hours=1), 3600),
        ("Tue, 05 Jan 2027 08:02:00 GMT", 120),
        ("Tuesday, 05-Jan-27 08:02:00 GMT", 120),
        ("Tue Jan  5 08:02:00 2027", 120),
        *((header, None) for header in (None, "", "soon", "Tue, 99 Jan 2027 08:02:00 GMT")),
    ],
)
def test_forms_of_retry_after(when, seconds):
    assert step_context._parse_delay(when, NOW.timestamp()) == seconds


@pytest.mark.parametrize("when", [b"120", NOW.replace(tzinfo=None)])
def test_unsupported_retry_after_is_refused(when):
    with pytest.raises(TransactionError, match="give a Retry-After header"):
        step_context._parse_delay(when, 0)


@pytest.mark.parametrize("is_transactional", [False, True])
@pytest.mark.parametrize(("when", "seconds"), [("3600", 3600), ("9" * 400, 86_400), (-5, 0.005)])
async def test_next_attempt_waits(coordinator, sagas, when, seconds, is_transactional):
    attempts = []

    @sagas.step(harmless=True, transactional=is_transactional)
    async def charge() -> None:
        attempts.append(sagas.attempt())
        if len(attempts) == 1:
            sagas.retry_after(when)
            raise ValueError("quota exceeded")

    order = define_saga(sagas, charge)
    with saga_clock(coordinator) as clock:
        async with coordinator:
            handle = await order.start()
            await clock.advance(seconds - 0.002)
            assert attempts == [1]
            await clock.advance(1)
            await handle.result()
            assert (attempts, sum_counter(coordinator, "postponements")) == ([1, 2], 1)


@pytest.mark.long
async def test_transactional_step_commits_after_wait_beyond_retention(coordinator, sagas, stock):
    attempts = []

    @sagas.step(pivot=True, transactional=True)
    async def charge() -> None:
        attempts.append(sagas.attempt())
        await stock.put("chair", len(attempts))
        if len(attempts) == 1:
            sagas.retry_after(FAST_SETTINGS.retention + FAST_SETTINGS.max_timeout + 10)
            raise ValueError("quota exceeded")

    order = define_saga(sagas, charge)
    async with coordinator:
        await order()
    assert attempts == [1, 2]


@pytest.mark.parametrize("is_transactional", [False, True])
async def test_operator_retry_ends_wait(coordinator, sagas, is_transactional):
    @sagas.step(pivot=True, transactional=is_transactional)
    async def charge() -> None:
        if sagas.attempt() == 1:
            sagas.retry_after(3600)
            raise ValueError("quota exceeded")

    order = define_saga(sagas, charge)
    async with coordinator:
        handle, engine = await order.start(), sagas._runtime.engine()
        await until(lambda: count_failures(sagas))
        [run], retry = engine.drivers, (SagaResumed("ada", "quota raised", is_retry=True),)
        started_ms = engine.clock.now_ms()
        while not await append_events(
            engine.journal, run, len(await read_journal(sagas)), retry, engine.clock.now_ms
        ):
            await asyncio.sleep(0)
        await handle.result()
        assert engine.clock.now_ms() - started_ms < 3_000_000


async def test_reference_example_passes_on_header(coordinator, sagas):
    requests = []

    def respond(request):
        requests.append(request.headers["X-Request-Id"])
        when = format_datetime(datetime(2999, 1, 1, tzinfo=UTC), usegmt=True)
        return httpx.Response(429 if len(requests) == 1 else 200, headers={"Retry-After": when})

    # This test also runs on the latest release's manual, which may have the example in its guide.
    pages = "".join(path.read_text("utf-8") for path in DOCS.glob("*/sagas.md"))
    [example] = [block for block in blocks(pages, "python") if "retry_after" in block]
    async with httpx.AsyncClient(
        base_url="http://127.0.0.1", transport=httpx.MockTransport(respond)
    ) as client:
        names = {"__name__": "example", "sagas": sagas, "client": client}
        exec(compile(example, "sagas.md", "exec", dont_inherit=True), names)

        @sagas.saga
        async def publish() -> None:
            await names["upload"](["a", "b"])

        with retry_limit(coordinator):  # shortens the wait, as it does a backoff
            async with coordinator:
                await publish.with_id("p1")()
    assert requests == ["p1/1", "p1/2", "p1/2"]
