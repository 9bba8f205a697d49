"""One table of errors by the callers that retry them, for every driver and ORM."""

from __future__ import annotations

import asyncio

import asyncmy.errors
import asyncpg
import django.db.utils
import psycopg
import psycopg2.errors
import pymysql
import pytest
import sqlalchemy.exc

from syncpoint import Coordinator, OutcomeUnknown, SagaCompensated, Sagas, TransactionAborted
from syncpoint.adapter import TransactionId
from syncpoint.coordinator.runtime.outages import mark_service_outage
from syncpoint.coordinator.runtime.temporary_errors import is_lasting_in_postgresql
from syncpoint.coordinator.transaction.retries import is_retryable
from syncpoint.participants.kafka.client.failures import is_temporary
from syncpoint.participants.kafka.consumer.failures import should_retry
from syncpoint.participants.postgres.sql.responses import PostgresReply
from syncpoint.postgres import PostgreSQL
from tests.support.virtual_time import virtual_clock

EVERYONE = {"transaction", "relay", "consumer", "participant"}
TABLE = [
    # Who retries, the SQLSTATEs of PostgreSQL, and the numbers of MySQL. Nobody retries the others.
    (EVERYONE, "40001 40P01", [1020, 1213, 1412, 1613, 1614, 1615, 3058, 3101]),
    (EVERYONE, "53100", [1021, 1114, 1874, 3675, 3989]),
    (EVERYONE, "53300 57P03", [1040, 1047, 1135, 1203, 1226, 1637, 3032, 9001]),
    (
        {"consumer", "participant"},
        "08000 08001 08003 08004 08006 08007 57P01 57P02 57P05",
        [1053, 1927, 2002, 2003, 2006, 2013, 2055, 3169],
    ),
    ({"participant"}, "08P01 25P03 25P04 53000 53200 55000 55P03 57014 58030", []),
]
POSTGRESQL = {state: callers for callers, states, _ in TABLE for state in states.split()}
MYSQL = {number: callers - {"participant"} for callers, _, numbers in TABLE for number in numbers}
USE_UP_ATTEMPTS = {"08P01", "53000", "55000", "58030"}
"""Those that a participant retries, although the reference does not list them as temporary."""
ALL_SQLSTATES = {
    each.sqlstate
    for each in vars(psycopg.errors).values()
    if isinstance(getattr(each, "sqlstate", None), str)
} | set(POSTGRESQL)
CALLERS = {
    "transaction": is_retryable,
    "relay": is_temporary,
    "consumer": should_retry,
    "participant": PostgreSQL("accounts", "postgresql://localhost/bank").barriers.is_outage,
}


def caused_by(error, cause):
    error.__cause__ = cause
    return error


WRAPPERS = {
    "driver": lambda error: error,
    "sqlalchemy": lambda error: sqlalchemy.exc.OperationalError("", (), error),
    "django": lambda error: caused_by(django.db.utils.OperationalError(), error),
    "task group": lambda error: ExceptionGroup("tasks", [error]),
}


def find_callers(error):
    return {name for name, retries in CALLERS.items() if retries(error)}


@pytest.mark.parametrize("wrapper", WRAPPERS)
@pytest.mark.parametrize(
    ("base", "attribute"),
    [(psycopg.Error, "sqlstate"), (psycopg2.Error, "pgcode"), (asyncpg.PostgresError, "sqlstate")],
)
def test_every_sqlstate_is_retried_as_in_the_table(base, attribute, wrapper):
    error_class = type("Failure", (base,), {"__module__": base.__module__, attribute: None})
    assert len(ALL_SQLSTATES) > 240
    for state in ALL_SQLSTATES:
        error = error_class("failed")
        setattr(error, attribute, state)
        assert find_callers(WRAPPERS[wrapper](error)) == POSTGRESQL.get(state, set()), state
        assert PostgresReply(sqlstate=state).is_transient is (state in POSTGRESQL)
        assert is_lasting_in_postgresql(WRAPPERS[wrapper](error)) is (state in USE_UP_ATTEMPTS)


@pytest.mark.parametrize(
    "reason",
    [
        "no such database: bank",
        "no such user",
        'invalid value for parameter "work_mem": "much"',
        'unrecognized configuration parameter "memory"',
    ],
)
def test_misconfigured_login_uses_up_attempts_but_does_not_stop_a_consumer(reason):
    error = psycopg.OperationalError(f"connection failed: FATAL:  {reason}")
    assert is_lasting_in_postgresql(error)
    assert find_callers(error) == POSTGRESQL["08006"]


@pytest.mark.parametrize(
    "error",
    [
        psycopg2.InterfaceError("connection already closed"),
        asyncpg.InterfaceError("connection has been released back to the pool"),
    ],
)
def test_use_of_a_lost_connection_does_not_use_up_attempts(error):
    assert "participant" in find_callers(error)
    assert not is_lasting_in_postgresql(error)


def test_no_other_mysql_error_is_retried():
    numbers = (*range(4300), 9001)
    assert {n for n in numbers if should_retry(pymysql.OperationalError(n, ""))} == set(MYSQL)


@pytest.mark.parametrize("wrapper", WRAPPERS)
@pytest.mark.parametrize("driver", [pymysql, asyncmy.errors])
def test_mysql_errors_are_retried_as_in_the_table(driver, wrapper):
    rows = [(number, "failed", callers) for number, callers in MYSQL.items()] + [
        (1290, "running with the --super-read-only option", MYSQL[1213]),
        (1290, "running with the --secure-file-priv option", set()),
        (1792, "Cannot execute statement in a READ ONLY transaction", set()),
        (1030, "Got error 28 - 'No space left on device'", MYSQL[1021]),
        (4031, "disconnected by the server because of inactivity", MYSQL[2013]),
    ]
    for number, message, callers in rows:
        error = WRAPPERS[wrapper](driver.OperationalError(number, message))
        assert find_callers(error) == callers, number


@pytest.mark.parametrize("state", ["40001", "53100"])
def test_error_beside_an_unknown_outcome_is_not_retried(state):
    unknown = OutcomeUnknown("lost", transaction_id=TransactionId("0" * 36))
    assert not is_retryable(ExceptionGroup("tasks", [psycopg.errors.lookup(state)(), unknown]))


def test_abort_beside_a_wrapped_unknown_outcome_is_not_retried():
    unknown = OutcomeUnknown("lost", transaction_id=TransactionId("0" * 36))
    errors = [TransactionAborted("busy", retryable=True), caused_by(RuntimeError(), unknown)]
    assert not is_retryable(ExceptionGroup("tasks", errors))


def test_crash_on_a_full_disk_counts_as_a_lost_connection():
    error = asyncpg.PostgresError.new({"C": "53100", "V": "PANIC", "M": "could not fdatasync"})
    assert find_callers(error) == POSTGRESQL["08006"]


@virtual_clock
@pytest.mark.parametrize(("fault", "seconds"), [("stopped service", 15), ("full disk", 600)])
async def test_step_without_attempts_outlasts_an_outage(fault, seconds):
    coordinator = Coordinator("memory:", cluster="shop")
    sagas = Sagas(coordinator)
    clock = asyncio.get_running_loop().time
    end = clock() + seconds

    @sagas.step(transactional=True, pivot=True)
    async def book() -> str:
        if clock() > end:
            return "booked"
        if fault == "full disk":
            raise pymysql.OperationalError(1114, "The table is full")
        raise create_unanswered_call()

    @sagas.saga
    async def order() -> str:
        return await book()

    async with coordinator:
        assert await order() == "booked"


@virtual_clock
@pytest.mark.parametrize("outages", [0, 12])
async def test_outage_leaves_a_step_all_its_attempts_for_network_errors(outages):
    coordinator = Coordinator("memory:", cluster="shop")
    sagas = Sagas(coordinator)
    calls = []

    @sagas.step(harmless=True, exhausted="compensate")
    async def book() -> None:
        calls.append(1)
        if len(calls) <= outages:
            raise TransactionAborted("the database is away", retryable=True)
        raise ConnectionRefusedError

    @sagas.saga
    async def order() -> None:
        await book()

    async with coordinator:
        with pytest.raises(SagaCompensated):
            await order()
    assert len(calls) == outages + 8


def create_unanswered_call():
    error = ConnectionRefusedError()
    mark_service_outage(error)
    return error


@virtual_clock
@pytest.mark.parametrize(
    ("error", "transactional", "is_counted"),
    [
        (pymysql.OperationalError(1114, "The table is full"), True, True),
        (pymysql.OperationalError(1412, "Table definition has changed"), True, False),
        (ExceptionGroup("tasks", [TransactionAborted("busy", retryable=True)]), True, False),
        (pymysql.OperationalError(1205, "Lock wait timeout exceeded"), True, True),
        (create_unanswered_call(), True, True),
        (psycopg.errors.DiskFull(), False, True),  # not a participant's
        (psycopg.errors.ReadOnlySqlTransaction(), True, True),
    ],
)
async def test_step_counts_attempts_except_for_outages(error, transactional, is_counted):
    coordinator = Coordinator("memory:", cluster="shop")
    sagas = Sagas(coordinator)
    calls = []

    @sagas.step(transactional=transactional, attempts=2, exhausted="compensate")
    async def book() -> None:
        calls.append(1)
        if len(calls) < 4:
            raise error

    @book.compensation
    async def cancel(result: object) -> None:
        pass

    @sagas.saga
    async def order() -> None:
        await book()

    async with coordinator:
        if is_counted:
            with pytest.raises(SagaCompensated):
                await order()
        else:
            await order()
    assert len(calls) == (2 if is_counted else 4)
