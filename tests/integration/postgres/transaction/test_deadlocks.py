"""Cycles of lock waits in one process, on real servers.

In each cycle the older transaction survives. It stays open until the test has seen that the
victim's sessions neither wait nor hold locks, so that its own end cannot be what frees them.
"""

from __future__ import annotations

import asyncio
import secrets
from contextlib import AsyncExitStack, asynccontextmanager

import psycopg
import pytest
from sqlalchemy import text

from syncpoint import TransactionAborted
from tests.support.coordinator.deadlock_detection import detects_deadlocks
from tests.support.deadlines import expire
from tests.support.marks import long, long_except
from tests.support.participants.postgres.bank import GIVE, TAKE, Bank
from tests.support.participants.postgres.drivers import KINDS, Client
from tests.support.participants.postgres.durable_bank import DurableBank
from tests.support.participants.postgres.lock_waits import ADVISORY, Sessions, has_lock_wait
from tests.support.servers.pgbouncer import Pgbouncer
from tests.support.servers.postgres import gids, new_database, query
from tests.support.waiting import PATIENCE, until

pytestmark = detects_deadlocks

PSYCOPG_KINDS = tuple(
    f"{api} {shape}" for api in ("task", "thread") for shape in ("own", "enlisted", "session")
)
MARK = "SELECT pg_advisory_xact_lock(99)"
MARKS = "SELECT 1 FROM pg_locks WHERE locktype = 'advisory' AND objid = 99"
WAITERS = "SELECT 1 FROM pg_locks WHERE NOT granted"
SHOWN_TAKE = "UPDATE account SET balance = balance - *** WHERE id = '***'"
SHOWN_GIVE = "UPDATE account SET balance = balance + *** WHERE id = '***'"
SELL = "INSERT INTO sale VALUES (1)"
DEFERRED = """
CREATE TABLE sale (id int);
CREATE OR REPLACE FUNCTION charge() RETURNS trigger LANGUAGE plpgsql
    AS $$ BEGIN {}; RETURN NULL; END $$;
CREATE CONSTRAINT TRIGGER charge AFTER INSERT ON sale INITIALLY DEFERRED
    FOR EACH ROW EXECUTE FUNCTION charge();
"""


async def execute(participant, statement):
    await (await participant.connection()).execute(statement)


@asynccontextmanager
async def survivor(coordinator, first, second, *, when):
    """Run `first` before the block, and `second` once `when()` is true. Commit after the block."""
    has_begun, may_end = asyncio.Event(), asyncio.Event()

    @coordinator.transactional(timeout=PATIENCE)
    async def older():
        await execute(*first)
        has_begun.set()
        await until(when)
        await execute(*second)
        await may_end.wait()

    task = asyncio.create_task(older())
    try:
        await has_begun.wait()
        yield
        may_end.set()
        await task
    finally:
        task.cancel()
        await asyncio.wait([task])


def opposite_transfer(bank):
    steps = (bank.accounts, TAKE), (bank.ledger, GIVE)
    return survivor(bank.coordinator, *steps, when=lambda: has_lock_wait(bank.direct[0]))


async def transfer(bank, kind, *statements, **options):
    """Run GIVE on `ledger`, and then the statements on `accounts` through psycopg."""
    api, shape = kind.split()
    url, accounts = bank.direct[0], bank.accounts
    steps = [text(each) if shape == "session" else each for each in statements]
    decorate = bank.coordinator.transactional(timeout=PATIENCE, **options)

    async def younger(own):
        await execute(bank.ledger, GIVE)
        if own is not None:
            await accounts.enlist(own)
        target = own or await (accounts.session() if shape == "session" else accounts.connection())
        for step in steps:
            await target.execute(step)

    def younger_in_thread(own):
        bank.ledger.blocking.connection().execute(GIVE)
        blocking = accounts.blocking
        if own is not None:
            blocking.enlist(own)
        target = own or (blocking.session() if shape == "session" else blocking.connection())
        for step in steps:
            target.execute(step)

    async with AsyncExitStack() as stack:
        own = None
        if kind == "task enlisted":
            own = await psycopg.AsyncConnection.connect(url)
            stack.push_async_callback(own.close)
        elif kind == "thread enlisted":
            own = psycopg.connect(url)
            stack.callback(own.close)
        if api == "task":
            await decorate(younger)(own)
        else:
            await asyncio.to_thread(decorate(younger_in_thread), own)


async def expect_victim(call):
    with pytest.raises(TransactionAborted, match="deadlock detected") as caught:
        await call
    assert caught.value.retryable
    return str(caught.value)


def count_victims(coordinator):
    return coordinator._require_engine().stats.deadlocks


@pytest.fixture
async def bank(database, second_database):
    bank = Bank((database, second_database))
    async with bank.coordinator:
        yield bank


@pytest.mark.parametrize("waits_in", ["statement", "trigger"])
@pytest.mark.parametrize(
    "kind", long_except(PSYCOPG_KINDS + KINDS, "task own", "thread own", "asyncpg", "psycopg2")
)
async def test_victim_stops_and_releases_its_locks(kind, waits_in, database, second_database):
    query(database, DEFERRED.format(TAKE))
    statement = TAKE if waits_in == "statement" else SELL
    client = Client(kind, database, pool_size=4) if kind in KINDS else None
    bank = Bank((database, second_database), client and (client.target, second_database))

    def run():
        if client is None:
            return transfer(bank, kind, MARK, statement)
        return client.transfer(bank, MARK, statement, timeout=PATIENCE)

    async with AsyncExitStack() as stack:
        if client is not None:
            stack.push_async_callback(client.close)
        await stack.enter_async_context(bank.coordinator)
        async with opposite_transfer(bank):
            message = await expect_victim(run())
            await until(lambda: not query(database, f"{MARKS} UNION {WAITERS}"))
        assert all(part in message for part in ("older", "accounts", "ledger", SHOWN_GIVE))
        assert waits_in == "trigger" or SHOWN_TAKE in message
        await run()
        assert count_victims(bank.coordinator) == 1
    assert bank.balances() == (98, 102) and bank.nothing_is_prepared()


async def test_attempts_retry_the_victim(bank):
    async with opposite_transfer(bank):
        younger = asyncio.create_task(transfer(bank, "task own", TAKE, attempts=100))
        await until(lambda: count_victims(bank.coordinator))
    await younger
    assert bank.balances() == (98, 102)


async def test_cycle_passes_through_a_foreign_session(bank, database):
    def is_chain_complete():
        return len(query(database, WAITERS)) == 2

    steps = (bank.accounts, TAKE), (bank.ledger, GIVE)
    async with survivor(bank.coordinator, *steps, when=is_chain_complete):
        with Sessions(database) as sessions:
            sessions.wait(f"{ADVISORY}; {TAKE}")
            message = await expect_victim(transfer(bank, "task own", ADVISORY))
        await until(lambda: not has_lock_wait(database))
    assert SHOWN_TAKE in message and bank.balances() == (99, 101)


async def test_cycle_passes_through_a_prepared_branch(bank, database, second_database):
    """The victim's branch in `ledger` is prepared, while its other waits in a deferred trigger."""
    query(database, DEFERRED.format(TAKE))
    steps = (bank.accounts, TAKE), (bank.ledger, GIVE)
    async with survivor(bank.coordinator, *steps, when=lambda: gids(second_database)):
        await expect_victim(transfer(bank, "task own", SELL))
    await until(bank.nothing_is_prepared)
    assert bank.balances() == (99, 101)


@pytest.mark.parametrize(
    "kind", ["task own", long("thread own"), long("asyncpg"), long("psycopg2")]
)
async def test_commit_that_carries_the_decision_is_spared(kind, database, second_database):
    """It may already have taken effect, so the older transaction is the victim."""
    query(database, DEFERRED.format(TAKE))
    bank = DurableBank(f"{database}?schema=log_{secrets.token_hex(4)}", database, second_database)
    bank.direct, client = bank.urls, Client(kind, database)

    async def run_cycle():
        async with opposite_transfer(bank):
            await (client.transfer(bank, SELL) if kind in KINDS else transfer(bank, kind, SELL))

    async with bank.coordinator, AsyncExitStack() as stack:
        stack.push_async_callback(client.close)
        for _ in range(2):  # only a session's later transactions take the shortest path
            assert "to end it: older waits" in await expect_victim(run_cycle())
        await until(lambda: not bank.in_doubt())
    assert bank.balances("alice")[0] == 98 and bank.balances("bob")[1] == 102


async def test_queue_inside_a_cycle_has_no_victim(bank, database):
    """The youngest transaction heads the row's queue, but its abort would end no cycle."""
    steps = (bank.accounts, TAKE), (bank.ledger, GIVE)
    has_begun = asyncio.Event()

    @bank.coordinator.transactional(timeout=PATIENCE)
    async def younger():
        await execute(bank.ledger, GIVE)
        has_begun.set()
        await until(lambda: has_lock_wait(database))
        await execute(bank.accounts, TAKE)

    async with survivor(bank.coordinator, *steps, when=lambda: len(query(database, WAITERS)) == 2):
        victim = asyncio.create_task(younger())
        await has_begun.wait()
        take = bank.coordinator.transactional(timeout=PATIENCE)(execute)
        youngest = asyncio.create_task(take(bank.accounts, TAKE))
        await expect_victim(victim)
    await youngest
    assert count_victims(bank.coordinator) == 1 and bank.balances() == (98, 101)


@pytest.mark.parametrize("api", ["task", "thread"])
async def test_requires_new_on_its_own_row_is_not_retried(bank, api):
    runs = []
    outer = bank.coordinator.transactional(timeout=PATIENCE, attempts=3)
    inner = bank.coordinator.transactional(timeout=PATIENCE, attempts=3, propagation="requires_new")

    async def take(is_outer):
        runs.append(is_outer)
        await execute(bank.accounts, TAKE)
        await inner(take)(False)

    def take_in_thread(is_outer):
        runs.append(is_outer)
        bank.accounts.blocking.connection().execute(TAKE)
        inner(take_in_thread)(False)

    call = outer(take)(True) if api == "task" else asyncio.to_thread(outer(take_in_thread), True)
    with pytest.raises(TransactionAborted, match="blocks itself") as caught:
        await call
    assert not caught.value.retryable and runs == [True, False]
    await until(lambda: not has_lock_wait(bank.direct[0]))
    assert bank.balances() == (100, 100)


async def test_cycle_spans_two_databases_of_one_server(database, postgres_server):
    bank = Bank((database, new_database(postgres_server)))
    async with bank.coordinator, opposite_transfer(bank):
        await expect_victim(transfer(bank, "task own", TAKE))
    assert bank.balances() == (99, 101)


async def test_cycle_spans_two_participants_on_one_database(database, second_database):
    """A coordinator names a database only once, so each participant has its own coordinator."""
    log = f"memory:{secrets.token_hex(4)}"
    one, two = (DurableBank(log, database, second_database) for _ in range(2))
    one.direct = two.direct = one.urls
    async with one.coordinator, two.coordinator, opposite_transfer(one):
        await expect_victim(transfer(two, "task own", TAKE))
    assert one.balances("alice")[0] == 99 and one.balances("bob")[1] == 101


def count_reads(monkeypatch, participant):
    """Return a list that receives the result of each `read_lock_waits`."""
    results, read = [], participant.read_lock_waits

    async def record(sessions):
        results.append(await read(sessions))
        return results[-1]

    monkeypatch.setattr(participant, "read_lock_waits", record)
    return results


async def test_hot_row_queue_has_no_victim(bank, monkeypatch):
    reads = count_reads(monkeypatch, bank.accounts)

    def has_seen_whole_queue():
        return sum(len(waits) == 8 for waits in reads) >= 3

    @bank.coordinator.transactional(timeout=PATIENCE)
    async def ordered():
        await execute(bank.accounts, TAKE)
        await until(has_seen_whole_queue)
        await execute(bank.ledger, GIVE)

    await asyncio.gather(*[ordered() for _ in range(9)])
    assert count_victims(bank.coordinator) == 0 and bank.balances() == (91, 109)


@pytest.mark.long
@pytest.mark.parametrize("mode", ["session", "transaction"])
async def test_timeout_ends_a_cycle_behind_a_pooler(database, second_database, mode):
    direct = database, second_database
    with Pgbouncer(direct, {"pool_mode": mode}) as pooler:
        bank = Bank(direct, tuple(pooler.urls))

        async def expire_in_cycle(transaction):
            await until(lambda: all(map(has_lock_wait, direct)))
            expire(transaction)

        async with bank.coordinator, opposite_transfer(bank):
            with pytest.raises(TransactionAborted, match="deadline"):
                async with bank.coordinator.transaction(timeout=PATIENCE) as transaction:
                    await execute(bank.ledger, GIVE)
                    timer = asyncio.create_task(expire_in_cycle(transaction))
                    await execute(bank.accounts, TAKE)
            await timer
            assert count_victims(bank.coordinator) == 0
    assert bank.balances() == (99, 101)
