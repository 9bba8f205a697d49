"""A member reports a read-only database from a refused write until it is writable again."""

from __future__ import annotations

import asyncio
from contextlib import suppress

import psycopg
import pymysql
import pytest

from syncpoint import Coordinator
from syncpoint.coordinator.engine.read_only import MAX_REPORT_SECONDS
from syncpoint.coordinator.runtime.outages import OutageProbe
from tests.support.virtual_time import virtual_clock
from tests.unit.scripted import ScriptedParticipant

pytestmark = virtual_clock


class Database(ScriptedParticipant, OutageProbe):
    is_read_only = True
    probes = 0

    def _has_lost_branch(self, transaction):
        return False

    async def _was_read_only(self, since, transaction):
        self.probes += 1
        return self.is_read_only


@pytest.fixture
async def coordinator():
    participants = [Database("stock"), Database("replica")]
    async with Coordinator("memory:", cluster="shop", participants=participants) as opened:
        yield opened


async def fail(coordinator, error):
    with suppress(type(error)):
        async with coordinator.transaction() as transaction:
            await transaction.enlist(coordinator.participants[0])
            raise error


async def problems_after(coordinator, seconds):
    await asyncio.sleep(seconds)
    (heartbeat,) = (await coordinator._require_engine().cluster.read_members()).values()
    return heartbeat.problems


@pytest.mark.parametrize(("stays", "seconds"), [(False, 15), (True, MAX_REPORT_SECONDS)])
async def test_one_refusal_is_reported_until_repaired_or_old(coordinator, stays, seconds):
    stock, replica = coordinator.participants
    await fail(coordinator, psycopg.errors.ReadOnlySqlTransaction())
    assert await problems_after(coordinator, 40) == ("database stock is read-only",)
    stock.is_read_only = stays
    assert await problems_after(coordinator, seconds) == ()
    stock.probes = 0
    await asyncio.sleep(10)
    assert stock.probes == replica.probes == 0


@pytest.mark.parametrize(
    ("error", "is_reported"),
    [
        (psycopg.errors.ReadOnlySqlTransaction(), False),
        (pymysql.OperationalError(1290, "running with the --read-only option"), True),
        (pymysql.OperationalError(1290, "running with the --secure-file-priv option"), False),
        (pymysql.OperationalError(1792, "in a READ ONLY transaction"), False),
    ],
)
async def test_refusals_are_reported_only_for_read_only_server(coordinator, error, is_reported):
    coordinator.participants[0].is_read_only = False
    for _ in range(4):
        await fail(coordinator, error)
        problems = await problems_after(coordinator, 3)
    assert bool(problems) is is_reported
