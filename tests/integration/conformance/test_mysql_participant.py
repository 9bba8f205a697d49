"""Run the participant conformance checks against MySQL or MariaDB, on each way to connect."""

from __future__ import annotations

from collections.abc import AsyncIterator

import pytest

from syncpoint.testing import conformance
from tests.support.marks import long
from tests.support.participants.conformance_cases import conformance_cases
from tests.support.participants.mysql.harnesses import (
    EngineHarness,
    EnlistHarness,
    MySQLHarness,
    SessionHarness,
)
from tests.support.servers.mysql import MySQLDatabase

HARNESSES = {
    "connection": MySQLHarness,
    "enlist": EnlistHarness,
    "session": SessionHarness,
    "engine": EngineHarness,
}


VARIANTS = [
    "connection-aiomysql",
    long("connection-pymysql"),
    long("enlist-aiomysql"),
    "enlist-pymysql",
    long("enlist-asyncmy"),
    "session-aiomysql",
    long("session-pymysql"),
    long("engine-aiomysql"),
    long("engine-asyncmy"),
    "engine-pymysql",
]


@pytest.fixture
async def harness(
    request: pytest.FixtureRequest, mysql_database: MySQLDatabase
) -> AsyncIterator[MySQLHarness]:
    method, driver = request.param.split("-")
    harness = HARNESSES[method](mysql_database, driver)
    yield harness
    await harness.close()


@pytest.mark.parametrize(
    ("harness", "check"), conformance_cases(VARIANTS, "connection-aiomysql"), indirect=["harness"]
)
async def test_mysql_conformance(check: conformance.ReleaseCheck, harness: MySQLHarness) -> None:
    await check(harness)
