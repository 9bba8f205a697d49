"""A transfer is atomic if an overdue session ends during PREPARE or the deciding COMMIT."""

from __future__ import annotations

import asyncio

import pytest

from syncpoint import TransactionAborted
from tests.support.marks import long_except
from tests.support.participants.postgres.bank import GIVE, TAKE, Bank, is_sleeping
from tests.support.participants.postgres.branches import missing_standby
from tests.support.participants.postgres.drivers import Client
from tests.support.participants.postgres.private_server import PrivateServer
from tests.support.participants.postgres.time_limits import enable_transaction_timeout, server_limit
from tests.support.servers.postgres import new_database, query
from tests.support.waiting import until

LIMIT = 3
HANG_AT_COMMIT = """
CREATE FUNCTION hang() RETURNS trigger LANGUAGE plpgsql AS 'BEGIN PERFORM pg_sleep(600); END';
CREATE CONSTRAINT TRIGGER hang AFTER UPDATE ON account INITIALLY DEFERRED
    FOR EACH ROW EXECUTE FUNCTION hang()
"""
OVERDUE_AND_WAITING = f"""
FROM pg_stat_activity
WHERE wait_event = 'SyncRep' AND datname = current_database()
  AND query ~ 'PREPARE TRANSACTION|syncpoint_decision|notice; COMMIT'
  AND xact_start < now() - interval '{LIMIT + 0.5} s'
"""


@pytest.fixture(scope="module", params=long_except([15, 18], 15))
def server(request):
    with PrivateServer(major=request.param) as server:
        yield server


@pytest.fixture(params=["prepare", "commit with decision", "one-phase commit"])
def phase(request):
    return request.param


@pytest.fixture
async def bank(server, second_database, phase):
    url = new_database(server)
    enable_transaction_timeout(url)
    bank = Bank((url, second_database), log=url if phase == "commit with decision" else "memory:")
    async with bank.coordinator:
        yield bank


@pytest.fixture(params=long_except(["psycopg", "asyncpg-session", "psycopg2"], "psycopg"))
async def transfer(request, bank, phase):
    """A function that runs a transfer whose branches have a short limit."""
    client = Client(request.param, bank.direct[0])
    gives = phase != "one-phase commit"

    async def transfer():
        with server_limit(LIMIT):
            if request.param != "psycopg":
                await client.transfer(bank, TAKE, give=gives, timeout=300)
                return
            async with bank.coordinator.transaction(timeout=300):
                if gives:
                    await (await bank.ledger.connection()).execute(GIVE)
                await (await bank.accounts.connection()).execute(TAKE)

    yield transfer
    await client.close()


async def test_session_ended_before_its_commit_record_aborts(bank, transfer):
    query(bank.direct[0], HANG_AT_COMMIT)
    running = asyncio.create_task(transfer())
    await until(lambda: is_sleeping(bank.direct[0]))
    await until(running.done)
    with pytest.raises(TransactionAborted):
        await running
    await until(bank.nothing_is_prepared)
    assert bank.balances() == (100, 100)


async def test_wait_for_standby_is_spared_and_safe_to_end(bank, transfer, phase):
    url = bank.direct[0]
    await transfer()  # so that the log needs no write before the decision
    await until(bank.nothing_is_prepared)
    async with missing_standby(url):
        running = asyncio.create_task(transfer())
        await until(lambda: query(url, f"SELECT pid {OVERDUE_AND_WAITING}"))
        await bank.accounts.recover()
        assert await bank.accounts._end_overdue_sessions() == 0
        # A sweep's signal can still arrive just after the wait has begun.
        assert query(url, f"SELECT pg_terminate_backend(pid) {OVERDUE_AND_WAITING}") == [(True,)]
        await until(lambda: not query(url, f"SELECT pid {OVERDUE_AND_WAITING}"))
    if phase == "prepare":
        with pytest.raises(TransactionAborted):
            await running
    else:
        await running
    await until(bank.nothing_is_prepared)
    expected = {
        "prepare": (99, 101),
        "commit with decision": (98, 102),
        "one-phase commit": (98, 100),
    }
    assert bank.balances() == expected[phase]
