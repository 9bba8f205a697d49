"""The test kit shows, runs and drops the sagas that a client enqueues on SQLAlchemy's sessions."""

from __future__ import annotations

import asyncio
from contextlib import suppress
from datetime import UTC, datetime
from decimal import Decimal

import pytest

from syncpoint import ConfigurationError, Coordinator, Sagas, SagaState, TransactionError, Unknown
from syncpoint.participants.postgres.sql.saga_outbox_table import DEFINITION
from syncpoint.testing import (
    EnqueuedSaga,
    RetryLimitExceeded,
    assert_atomic,
    clean_log,
    enqueued_sagas,
    enqueued_sagas_blocking,
    mock_compensation,
    mock_step,
    rolled_back,
    run_sagas,
    run_sagas_blocking,
)
from tests.integration.kafka.caller_connections import open_caller, resolve
from tests.support.servers.postgres import query

LATER = datetime(2100, 1, 1, tzinfo=UTC)


class Declined(Exception):
    pass


class Shop:
    """A client, whose saga `pay` waits for an approval if the amount is large."""

    def __init__(self, caller, url):
        self.caller = caller
        self.session = caller.connection
        self.coordinator = Coordinator(url, cluster="shop", participants=[caller.database])
        self.sagas = sagas = Sagas(self.coordinator, service="shop", run=False)
        self.calls = calls = []

        @sagas.step
        async def reserve() -> None:
            calls.append("reserve")

        @reserve.compensation
        async def release(_: Unknown | None) -> None:
            calls.append("release")

        @sagas.step(pivot=True, errors=(Declined,))
        async def charge(amount: Decimal) -> None:
            if amount < 0:
                raise Declined
            calls.append("charge")

        @sagas.saga(name="pay")
        async def pay(amount: Decimal, *, note: str = "") -> None:
            await reserve()
            if amount > 100:
                await sagas.event("approved")
            await charge(amount)

        self.reserve = reserve
        self.pay = pay

    async def enqueue(self, saga_id, amount):
        await resolve(self.pay.with_id(saga_id).using(self.session).enqueue(Decimal(amount)))

    async def commit(self, saga_id, amount):
        async with self.caller.transaction():
            await self.enqueue(saga_id, amount)

    async def approve(self, saga_id):
        async with self.caller.transaction():
            await self.sagas.send(saga_id, "approved", connection=self.session)

    async def list_ids(self):
        return [saga.id for saga in await enqueued_sagas(self.coordinator)]


@pytest.fixture
async def client(request, stock_database):
    query(stock_database, DEFINITION.create)
    kind = getattr(request, "param", "asyncpg-async-session")
    async with open_caller(kind, stock_database, auto_enlist="strict") as caller:
        yield Shop(caller, stock_database)


@pytest.fixture
async def shop(client):
    async with clean_log(client.coordinator, max_attempts=3), client.coordinator:
        yield client


async def test_uncommitted_starts_and_events_are_listed_without_an_open_coordinator(client):
    session = client.session
    await session.begin()
    await client.enqueue("typed", "1.50")
    with suppress(KeyError):
        async with session.begin_nested():
            await client.enqueue("undone", 1)
            raise KeyError
    await client.sagas.enqueue("ship", {"to": "Oslo"}, id="named", at=LATER, connection=session)
    await client.sagas.send("typed", "approved", {"by": "ada"}, connection=session)
    assert await enqueued_sagas(client.coordinator, connection=session) == [
        EnqueuedSaga("typed", "pay", {"amount": Decimal("1.50"), "note": ""}),
        EnqueuedSaga("named", "ship", {"to": "Oslo"}, LATER),
        EnqueuedSaga("typed", event="approved", value={"by": "ada"}),
    ]
    with pytest.raises(ConfigurationError, match="await enqueued_sagas"):
        enqueued_sagas_blocking(client.coordinator, connection=session)
    await session.rollback()


async def test_rolled_back_shows_its_sagas_and_cannot_run_them(shop):
    async with rolled_back(shop.coordinator):
        await shop.commit("order", 1)
        assert await shop.list_ids() == ["order"]
        with pytest.raises(TransactionError, match="only after a real commit"):
            await run_sagas(shop.coordinator)
    assert await shop.list_ids() == []


@pytest.mark.parametrize("client", ["psycopg2-sync-session"], indirect=True)
async def test_synchronous_client_compensates_and_runs_nothing_afterwards(client):
    coordinator = client.coordinator
    async with clean_log(coordinator):
        await client.commit("declined", -1)
        await asyncio.to_thread(run_sagas_blocking, coordinator)
        await client.commit("next", 1)
        handle = client.sagas.blocking.handle("next")
        [waiting] = await asyncio.to_thread(enqueued_sagas_blocking, coordinator)
        assert waiting.id == "next"
        assert await asyncio.to_thread(handle.status) is not SagaState.COMPLETED
    assert client.calls == ["reserve", "release"]


async def test_waiting_saga_continues_in_a_later_call(shop):
    await shop.commit("large", 500)
    async with shop.caller.transaction():
        await shop.pay.at(LATER).using(shop.session).enqueue(Decimal(1))
    await run_sagas(shop.coordinator)
    assert shop.calls == ["reserve"]
    await shop.approve("large")
    await run_sagas(shop.coordinator)
    assert shop.calls == ["reserve", "charge"]
    assert await shop.sagas.handle("large").status() is SagaState.COMPLETED


async def test_clean_log_drops_waiting_rows_of_its_cluster(client, stock_database):
    other = Sagas(Coordinator("memory:", cluster="other", participants=[client.caller.database]))
    async with clean_log(client.coordinator), client.caller.transaction():
        await client.enqueue("own", 1)
        await other.enqueue("pay", id="other", connection=client.session)
    assert query(stock_database, "SELECT saga FROM syncpoint_saga_outbox") == [("other",)]


async def test_held_row_fails_the_test(shop):
    await shop.approve("missing")
    await assert_atomic(shop.coordinator)  # the row only waits
    for check in (run_sagas, assert_atomic):
        with pytest.raises(AssertionError, match="event approved of saga missing is held"):
            await check(shop.coordinator)


async def test_parked_saga_fails_the_test(shop):
    await shop.commit("order", 1)
    parked = pytest.raises(AssertionError, match=r"saga order needs an operator.*KeyError")
    with mock_step(shop.reserve, side_effect=KeyError("sku")), parked:
        await run_sagas(shop.coordinator)


async def test_endless_retry_fails_the_test(shop):
    await shop.commit("order", -1)
    exceeded = pytest.raises(RetryLimitExceeded, match="reserve failed 3 times")
    with mock_compensation(shop.reserve, side_effect=KeyError("sku")), exceeded:
        await run_sagas(shop.coordinator)


async def test_step_that_never_ends_fails_the_test(shop):
    await shop.commit("order", 1)
    late = pytest.raises(AssertionError, match="still run after")
    with mock_step(shop.reserve, side_effect=asyncio.Event().wait), late:
        await run_sagas(shop.coordinator, within=0.2)  # timing: the step never ends
