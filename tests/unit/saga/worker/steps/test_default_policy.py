"""With default settings, network errors are retried, and any other undeclared exception parks."""

from __future__ import annotations

import asyncio
import re
import shlex
import uuid
from contextlib import suppress

import asyncpg
import httpx
import psycopg
import pymysql
import pytest
import requests
import sqlalchemy
import urllib3

from syncpoint import Coordinator, SagaCompensated, Sagas, Settings, StepFailed, TransactionError
from syncpoint._operations.admin.sagas import SagaReader, describe_saga, survey_sagas
from syncpoint.coordinator.runtime.temporary_errors import classify, indicates_service_outage
from syncpoint.saga.core import interventions, marks
from syncpoint.saga.core.park_advice import find_next_step
from syncpoint.saga.definition.options import NETWORK_ATTEMPTS
from syncpoint.saga.journal.monitor import SagaMonitor
from syncpoint.saga.journal.store import intervene
from syncpoint.testing import RetryLimitExceeded, mock_step, retry_limit
from tests.support.virtual_time import virtual_clock
from tests.support.waiting import until

pytestmark = virtual_clock

LONG_OUTAGE = NETWORK_ATTEMPTS + 2


class Refused(Exception):
    pass


class ApiError(Exception):
    status_code = 500  # as in Django REST framework


class StripeError(Exception):
    def __init__(self, status):
        self.http_status = status


class BotocoreError(Exception):
    def __init__(self, status):
        self.response = {"Error": {}, "ResponseMetadata": {"HTTPStatusCode": status}}


class Shop:
    """One deploy, whose step `ship` raises each of `errors` once, or hangs for `None`."""

    def __init__(self, *errors, log="", field="address", deadline=None, declared=(), **options):
        self.log = log or f"memory:{uuid.uuid4().hex}"
        self.coordinator = Coordinator(self.log, cluster="shop", settings=Settings(timeout=5))
        self.sagas = sagas = Sagas(self.coordinator, service="shop", backoff=0.001)
        self.calls = calls = []
        pending = list(errors)

        @sagas.step
        async def pay() -> dict[str, str]:
            calls.append("pay")
            return {"address": "Main Street"}

        @pay.compensation
        async def refund(payment: object) -> None:
            calls.append("refund")

        @sagas.step(harmless=True, errors=declared, **options)
        async def ship(address: str) -> None:
            calls.append("ship")
            if pending:
                raise pending.pop() or await asyncio.Event().wait()

        @sagas.saga(timeout=deadline, errors=declared)
        async def order() -> str:
            address = (await pay())[field]
            with suppress(StepFailed):
                await ship(address)
                return "shipped"
            return "collected"

        self.place_order = order
        self.order = order.with_id("order")

    @property
    def journal(self):
        return self.sagas._runtime.engine().journal

    async def act(self, action):
        result = await intervene(self.journal, "order", action)
        assert result.event is not None, result.message

    async def expect_parked(self):
        with pytest.raises(TransactionError, match="is parked") as raised:
            await self.order()
        return str(raised.value)

    async def list_stuck(self):
        members = self.coordinator._require_engine().cluster.known_members
        return (await survey_sagas(self.coordinator, SagaMonitor(), members)).groups


def resume(state):
    return interventions.resume(state, "ada", "fixed")


def create_status_error(status):
    request = httpx.Request("POST", "http://carrier.invalid")
    return httpx.HTTPStatusError("failed", request=request, response=httpx.Response(status))


def create_missing_column_error():
    engine = sqlalchemy.create_engine("sqlite://", poolclass=sqlalchemy.NullPool)
    with engine.connect() as connection, pytest.raises(sqlalchemy.exc.OperationalError) as raised:
        connection.exec_driver_sql("SELECT carrier FROM sqlite_master")
    return raised.value


def create_retry_error(status):
    retry = urllib3.Retry(0, status_forcelist=[status])
    with pytest.raises(urllib3.exceptions.MaxRetryError) as raised:
        retry.increment("GET", "/", urllib3.HTTPResponse(status=status))
    return raise_in_handler(requests.exceptions.RetryError(raised.value), raised.value)


def raise_in_handler(error, handled):
    error.__context__ = handled
    return error


def wrap(cause):
    error = RuntimeError("no parcel")
    error.__cause__ = cause
    return error


@pytest.mark.parametrize("transactional", [False, True])
@pytest.mark.parametrize(
    "error",
    [
        ConnectionResetError(),
        httpx.ReadTimeout("no response"),
        create_status_error(500),
        create_status_error(503),
        wrap(create_status_error(500)),
        pymysql.OperationalError(2005, "Unknown MySQL server host"),
        pymysql.OperationalError(1205, "Lock wait timeout exceeded"),
        psycopg.OperationalError("connection refused"),
        asyncpg.ConnectionDoesNotExistError("connection was closed in the middle of operation"),
        asyncpg.CannotConnectNowError("the database system is starting up"),
        StripeError(500),
        StripeError(429),
        BotocoreError(503),
        create_retry_error(503),
        raise_in_handler(Refused(), ConnectionError()),
        ExceptionGroup("", [ConnectionError(), create_status_error(500)]),
    ],
    ids=lambda error: type(error).__name__,
)
async def test_network_error_is_retried_until_the_step_succeeds(error, transactional):
    shop = Shop(*[error] * LONG_OUTAGE, transactional=transactional)
    async with shop.coordinator:
        assert await shop.order() == "shipped"
    assert shop.calls == ["pay", *["ship"] * (LONG_OUTAGE + 1)]


async def test_lasting_network_error_needs_attention_until_the_saga_times_out():
    shop = Shop(*[create_status_error(500)] * 1000, deadline=20)
    async with shop.coordinator:
        await shop.order.start()
        await asyncio.sleep(10)
        assert [group.kind for group in await shop.list_stuck()] == ["failing step"]
        with pytest.raises(SagaCompensated, match="took longer"):
            await shop.order()


def test_status_500_is_no_outage_for_consumers_and_transactions():
    error = create_status_error(500)
    assert not indicates_service_outage(error) and not classify(error)


@pytest.mark.parametrize(
    "error",
    [
        KeyError("carrier"),
        ApiError(),
        create_status_error(404),
        create_status_error(501),
        httpx.UnsupportedProtocol("the URL has no scheme"),
        create_missing_column_error(),
        pymysql.OperationalError(1054, "Unknown column 'carrier'"),
        psycopg.errors.UndefinedColumn(),
        psycopg.errors.ProgramLimitExceeded(),
        asyncpg.UndefinedColumnError("carrier"),
        StripeError(402),
        BotocoreError(403),
        create_retry_error(404),
        raise_in_handler(AttributeError("typo"), ConnectionError()),
        ExceptionGroup("", [ConnectionError(), KeyError("carrier")]),
    ],
    ids=lambda error: type(error).__name__,
)
async def test_other_error_parks_after_one_attempt_until_it_is_resumed(error):
    shop = Shop(error)
    async with shop.coordinator:
        await shop.expect_parked()
        await asyncio.sleep(5)
        assert shop.calls == ["pay", "ship"]
        await shop.act(resume)
        assert await shop.order() == "shipped"


@pytest.mark.parametrize(
    ("error", "options", "attempts"),
    [
        (None, {"timeout": 5}, 1),
        (None, {"timeout": 5, "transactional": True}, 1),
        (None, {"transactional": True}, NETWORK_ATTEMPTS),
        (create_status_error(500), {"attempts": 3}, 3),
    ],
    ids=["timeout", "transactional", "timeout setting", "attempts"],
)
async def test_limit_of_step_parks(error, options, attempts):
    shop = Shop(*[error] * LONG_OUTAGE, **options)
    async with shop.coordinator:
        await shop.expect_parked()
    assert shop.calls == ["pay", *["ship"] * attempts]


@pytest.mark.parametrize(
    ("error", "attempts"),
    [(KeyError(), 1), (create_status_error(500), NETWORK_ATTEMPTS), (None, NETWORK_ATTEMPTS)],
)
async def test_step_that_compensates_has_limited_retries(error, attempts):
    shop = Shop(*[error] * LONG_OUTAGE, exhausted="compensate", timeout=5)
    async with shop.coordinator:
        assert await shop.order() == "collected"
    assert shop.calls.count("ship") == attempts


@pytest.mark.parametrize(
    ("options", "fixes"),
    [
        ({}, ["step's `errors`", "repair the code", "resume", 'exhausted="compensate"']),
        ({"field": "adress"}, ["saga's `errors`", "repair the code"]),
    ],
    ids=["step", "function"],
)
async def test_caller_log_and_operator_get_the_fixes(caplog, options, fixes):
    shop = Shop(KeyError(), **options)
    async with shop.coordinator:
        error = await shop.expect_parked()
        detail = await describe_saga(SagaReader(shop.journal, {}), "order")
    (logged,) = (record.getMessage() for record in caplog.records if record.levelname == "ERROR")
    for text in (error, logged, detail.explain().next, find_next_step(detail.line.parked)):
        assert [fix for fix in fixes if fix not in text] == []


async def test_declaring_the_error_of_a_parked_step_compensates_after_resume():
    first = Shop(Refused())
    async with first.coordinator:
        await first.expect_parked()
    second = Shop(Refused(), log=first.log, declared=(Refused,))
    async with second.coordinator:
        await second.act(resume)
        with pytest.raises(SagaCompensated, match="Refused"):
            await second.order()
    assert second.calls == ["ship", "refund"]


async def test_marking_a_parked_step_as_failed_raises_step_failed():
    shop = Shop(KeyError())
    async with shop.coordinator:
        await shop.expect_parked()
        await shop.act(lambda state: marks.fail(state, "ship", "ada", "no carrier"))
        assert await shop.order() == "collected"


@pytest.mark.parametrize(
    ("fix", "call"), [({}, "ship"), ({"field": "adress", "declared": (KeyError,)}, "refund")]
)
async def test_bug_in_function_parks_until_it_is_repaired_or_declared(fix, call):
    first = Shop(field="adress")
    async with first.coordinator:
        await first.expect_parked()
    second = Shop(log=first.log, **fix)
    async with second.coordinator:
        await until(lambda: second.calls, timeout=600)
    assert first.calls + second.calls == ["pay", call]


async def test_awaiting_a_cancelled_task_parks_the_saga():
    shop = Shop()

    @shop.sagas.saga
    async def remind() -> None:
        reminder = asyncio.create_task(asyncio.sleep(60))
        reminder.cancel()
        await reminder

    async with shop.coordinator:
        with pytest.raises(TransactionError, match="parked, the saga function raised Cancelled"):
            await remind()


def define_ancestors(shop, *, is_in_step=False):
    """Return a saga whose grandchild is the order."""

    @shop.sagas.step(harmless=True)
    async def place() -> str:
        return await shop.order()

    @shop.sagas.saga
    async def checkout() -> str:
        return await (place() if is_in_step else shop.place_order())

    @shop.sagas.saga
    async def visit() -> str:
        return await checkout()

    return visit.with_id("visit")


@pytest.mark.parametrize("is_in_step", [False, True])
async def test_caller_of_an_ancestor_gets_the_fixes_for_a_parked_step(is_in_step):
    shop = Shop(KeyError())
    visit = define_ancestors(shop, is_in_step=is_in_step)
    async with shop.coordinator:
        with pytest.raises(TransactionError, match=r"step's `errors`.*repair the code") as raised:
            await asyncio.wait_for(visit(), 60)
        command = shlex.split(re.findall("`(syncpoint .*?)`", str(raised.value))[0])
        assert command[1:3] == ["sagas", "resume"]
        await intervene(shop.journal, command[3], resume)
        assert await visit() == "shipped"


async def test_caller_of_an_ancestor_gets_the_fixes_for_a_parked_function():
    first = Shop(field="adress")
    visit = define_ancestors(first)
    async with first.coordinator:
        with pytest.raises(TransactionError, match=r"saga's `errors`.*repair the code"):
            await asyncio.wait_for(visit(), 60)
    second = Shop(log=first.log)
    visit = define_ancestors(second)
    async with second.coordinator:
        assert await visit() == "shipped"


async def test_caller_waits_for_a_child_that_is_retried():
    shop = Shop(*[ConnectionError()] * 15)
    visit = define_ancestors(shop)
    async with shop.coordinator:
        assert await visit() == "shipped"


async def test_caller_waits_for_a_saga_that_has_left_its_parked_child():
    shop = Shop(KeyError())

    @shop.sagas.step(harmless=True)
    async def place() -> None:
        await shop.order.start()

    @shop.sagas.saga
    async def checkout() -> None:
        await place()
        await asyncio.sleep(10)

    async with shop.coordinator:
        await checkout()
    assert shop.calls == ["pay", "ship"]


async def test_retry_limit_ends_a_test_with_a_lasting_network_error():
    shop = Shop(*[ConnectionError()] * 1000)
    async with shop.coordinator:
        with retry_limit(shop.coordinator), pytest.raises(RetryLimitExceeded, match="forever"):
            await shop.order()


async def test_error_of_a_mocked_remote_saga_reaches_its_caller():
    coordinator = Coordinator("memory:", cluster="shop")
    sagas = Sagas(coordinator, service="shop")

    @sagas.remote("stock")
    async def reserve() -> None: ...

    @sagas.saga
    async def order() -> None:
        await reserve()

    async with coordinator:
        with mock_step(reserve, side_effect=KeyError), pytest.raises(SagaCompensated):
            await asyncio.wait_for(order(), 60)
