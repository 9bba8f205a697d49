"""Sagas whose log is in their steps' database: shared writes, and entries that commits carry."""

from __future__ import annotations

import asyncio
import secrets
from collections import Counter
from contextvars import Context

import psycopg
import pytest

from syncpoint import Coordinator, SagaCompensated, Sagas, Settings, TransactionAborted
from syncpoint.coordinator.log.journal import step_claim
from syncpoint.coordinator.log.kv.journals import entry_key
from syncpoint.coordinator.log.rows import pack_id
from syncpoint.coordinator.model import CarriedEntry, SagaStart
from syncpoint.coordinator.runtime import failpoint
from syncpoint.coordinator.stores.operations import Put
from syncpoint.coordinator.stores.postgresql.sql import StoreSQL
from syncpoint.postgres import PostgreSQL
from syncpoint.saga.core import interventions
from syncpoint.saga.core.model import OperationKind, StepStarted
from syncpoint.saga.journal.codec import decode_start
from syncpoint.saga.journal.store import intervene, read_entries
from syncpoint.saga.worker.driver import SagaDriver
from syncpoint.saga.worker.steps import held_entry, step_context
from syncpoint.saga.worker.steps.transactional import TransactionalOperation
from syncpoint.testing import Memory
from tests.support.marks import long
from tests.support.round_trips import RoundTripCounter, count_calls
from tests.support.servers.postgres import query
from tests.support.waiting import PATIENCE, until

WARM_UP_CALLS = 6
DEPOSIT = "UPDATE account SET balance = balance + 1 WHERE id = 'alice'"
NOTE = "INSERT INTO effect VALUES (%s)"


class Refused(Exception):
    pass


class ThreeStepService:
    """The saga `order` has three transactional steps. `during[n]` runs inside step n."""

    def __init__(self, url, *, sweep_interval=0.05, others=()):
        self.url, self.schema = url, f"log_{secrets.token_hex(4)}"
        self.accounts = PostgreSQL("accounts", url)
        self.coordinator = Coordinator(
            f"{url}{'&' if '?' in url else '?'}schema={self.schema}",
            cluster="shop",
            participants=[self.accounts, *others],
            settings=Settings(sweep_interval=sweep_interval),
        )
        self.sagas = sagas = Sagas(self.coordinator)
        self.during, self.calls = {}, Counter()

        async def work(number: int) -> None:
            self.calls[number] += 1
            await (await self.accounts.connection()).execute(NOTE, (number,))
            if number in self.during:
                await self.during.pop(number)()

        self.step = sagas.step(name="step", transactional=True, errors=(Refused,))(work)
        self.pivot = sagas.step(name="pivot", transactional=True, pivot=True)(work)

        @self.step.compensation
        async def undo(result: None, number: int) -> None:
            await work(-number)

        @sagas.saga
        async def order(last: str = "step") -> None:
            await self.step(1)
            await self.step(2)
            if last == "timed":
                sagas.now()
            await (self.pivot if last == "pivot" else self.step)(3)

        self.order = order

    @property
    def effects(self):
        return sorted(number for (number,) in query(self.url, "SELECT * FROM effect"))

    async def count_starts(self):
        entries = await read_entries(
            self.sagas._runtime.engine().journal, step_context.current_run()
        )
        return sum(isinstance(event, StepStarted) for entry in entries for event in entry.events)

    async def cancel_elsewhere(self):
        """Append a cancellation without telling the owner, as another process does."""
        journal = self.sagas._runtime.engine().journal
        await intervene(journal, "id", lambda state: interventions.cancel(state, "ops", "test"))


@pytest.fixture(autouse=True)
def prepare(database, monkeypatch):
    query(database, "CREATE TABLE effect (number int)")
    monkeypatch.setattr(held_entry, "HOLD_SECONDS", 10 * PATIENCE)
    yield
    failpoint.install(None)


async def assert_round_trips(counter, call, limit):
    """Background requests only add to a count, so one call within the limit is proof."""
    for _ in range(WARM_UP_CALLS):
        await call()

    async def is_within_limit():
        return await counter.count(call, expected=limit, attempts=1) <= limit

    await until(is_within_limit)


async def test_three_transactional_steps_take_five_commits_and_eight_round_trips(database):
    with RoundTripCounter() as counter:
        shop = ThreeStepService(counter.url(database), sweep_interval=3600)
        async with shop.coordinator:
            await assert_round_trips(counter, shop.order, 8)
            writes = count_calls(
                shop.coordinator._require_engine().log, "start_saga", "append", "propose"
            )
            await shop.order()
            assert writes == Counter(start_saga=1, append=1)


async def test_three_barrier_steps_take_thirteen_round_trips(database):
    with RoundTripCounter() as counter:
        shop = ThreeStepService(counter.url(database), sweep_interval=3600)

        @shop.sagas.step(barrier=shop.accounts, harmless=True)
        async def deposit() -> None:
            async with shop.sagas.barrier(connection):
                await connection.execute(DEPOSIT)

        @shop.sagas.saga
        async def deposits() -> None:
            for _ in range(3):
                await deposit()

        connection = await psycopg.AsyncConnection.connect(shop.url, autocommit=True)
        async with connection, shop.coordinator:
            await shop.accounts.barriers.create()
            await assert_round_trips(counter, deposits, 13)


@pytest.mark.parametrize(("last", "starts"), [("step", 2), ("pivot", 3), ("timed", 3)])
async def test_pivot_and_step_that_depends_on_the_time_wait_for_their_entry(database, last, starts):
    shop, seen = ThreeStepService(database), []

    async def look():
        seen.append(await shop.count_starts())

    shop.during[3] = look
    async with shop.coordinator:
        await shop.order(last)
    assert (seen, shop.effects) == ([starts], [1, 2, 3])


async def test_slow_step_appears_in_the_journal(database, monkeypatch):
    monkeypatch.setattr(held_entry, "HOLD_SECONDS", 0)
    shop = ThreeStepService(database)

    async def has_appeared():
        return await shop.count_starts() == 2

    shop.during[2] = lambda: until(has_appeared)
    async with shop.coordinator:
        await shop.order()
    assert (shop.effects, shop.calls[2]) == ([1, 2, 3], 1)


@pytest.mark.parametrize("path", ["one database", "two databases", "owner is told"])
async def test_step_cannot_commit_after_a_cancellation_took_its_entry(
    database, second_database, path
):
    ledger = PostgreSQL("ledger", second_database)
    shop = ThreeStepService(database, sweep_interval=3600, others=[ledger])

    async def cancel():
        if path == "two databases":
            await (await ledger.connection()).execute(DEPOSIT)
        await shop.cancel_elsewhere()
        if path == "owner is told":
            await shop.sagas._runtime.engine().drivers[step_context.current_run()].poll_journal()

    shop.during[2] = cancel
    async with shop.coordinator:
        with pytest.raises(SagaCompensated):
            await shop.order.with_id("id")()
    assert shop.effects == [-1, 1]
    assert query(second_database, "SELECT sum(balance) FROM account") == [(200,)]


async def test_step_is_repeated_after_an_event_took_its_entry(database):
    shop = ThreeStepService(database)

    async def send():
        sending = shop.sagas.send("id", "note")
        await asyncio.shield(asyncio.create_task(sending, context=Context()))

    shop.during[2] = send
    async with shop.coordinator:
        await shop.order.with_id("id")()
    assert (shop.effects, shop.calls[2]) == ([1, 2, 3], 2)


async def test_failed_step_has_its_entry_written_separately(database):
    shop = ThreeStepService(database)

    async def refuse():
        raise Refused

    shop.during[3] = refuse
    async with shop.coordinator:
        with pytest.raises(SagaCompensated):
            await shop.order()
    assert shop.effects == [-2, -1, 1, 2]


async def test_step_starts_a_child_after_its_own_entry(database):
    shop = ThreeStepService(database)

    @shop.sagas.saga
    async def child() -> None:
        await shop.step(4)

    shop.during[2] = child.with_id("child").start
    async with shop.coordinator:
        await shop.order()
        await shop.sagas.handle("child").result()
    assert (shop.effects, shop.calls[2]) == ([1, 2, 3, 4], 1)


@pytest.mark.parametrize(
    "point", ["call:after", long("append:before"), long("call:before"), long("append:after")]
)
async def test_steps_take_effect_once_if_the_driver_stops(database, point):
    shop, reached = ThreeStepService(database), Counter()

    def stop(name):
        reached[name] += 1
        if name == point and reached[name] == 2 and isinstance(failpoint.owner, SagaDriver):
            shop.sagas._runtime.engine().watched.schedule_retake(failpoint.owner.run)
            asyncio.get_running_loop().call_soon(failpoint.owner.drop)

    failpoint.install(stop)
    async with shop.coordinator:
        await shop.order()
    assert shop.effects == [1, 2, 3]


async def start_runs(engine, count):
    runs = [engine.ids.generate() for _ in range(count)]
    await asyncio.gather(*(engine.log.start_saga(SagaStart(run, run, "f", b"x")) for run in runs))
    return runs


async def test_concurrent_writes_share_a_commit_and_keep_their_conditions(database):
    shop = ThreeStepService(database, sweep_interval=3600)
    commits = (
        f"SELECT 1 FROM {shop.schema}.log WHERE value = 'a' GROUP BY created HAVING count(*) = 7"
    )

    async def share_a_commit():  # a lock of background work can split a batch
        log, runs = engine.log, await start_runs(engine, 8)
        await log.append(runs[0], 0, b"first")
        rivals = [log.append(run, 0, entry) for run in runs for entry in (b"a", b"b")]
        stored = await asyncio.gather(*rivals)
        assert stored[0] == b"first" and stored[::2] == stored[1::2]
        return len(query(database, commits))

    async with shop.coordinator:
        engine = shop.coordinator._require_engine()
        await until(share_a_commit)


async def test_locked_entry_does_not_block_its_batch(database):
    shop = ThreeStepService(database, sweep_interval=3600)
    statements = StoreSQL(shop.schema)
    async with shop.coordinator, await psycopg.AsyncConnection.connect(database) as holder:
        engine = shop.coordinator._require_engine()
        log, runs = engine.log, await start_runs(engine, 6)
        keys = {run: entry_key(pack_id(run), 0, log.layout) for run in runs}
        # Unrelated keys can share a lock, and every write needs that of the log's identity.
        shared = statements.lock([], [Put(log.layout.identity, b"")], exclusive=True)
        locks = {run: statements.lock([], [Put(keys[run], b"")], exclusive=True) for run in runs}
        run = next(run for run in runs if locks[run] != shared)
        await holder.execute(f"SELECT {locks[run]}".encode())
        appends = {run: asyncio.create_task(log.append(run, 0, b"a")) for run in runs}
        assert await next(asyncio.as_completed(appends.values())) == b"a"
        assert await log.entries(run, 0, 1) == ()
        await holder.rollback()
        await asyncio.gather(*appends.values(), return_exceptions=True)
        assert await log.append(run, 0, b"a") == b"a"


async def test_step_that_lost_its_entry_waits_for_the_next_one(database):
    """Otherwise a stream of events would roll it back again and again."""
    shop, seen = ThreeStepService(database), []

    async def look():
        seen.append(await shop.count_starts())

    async def send():
        shop.during[2] = look
        await asyncio.shield(asyncio.create_task(shop.sagas.send("id", "note"), context=Context()))

    shop.during[2] = send
    async with shop.coordinator:
        await shop.order.with_id("id")()
    assert (seen, shop.effects) == ([2], [1, 2, 3])


async def test_drain_waits_for_the_end_of_a_step_that_carried_its_entry(database):
    shop, drained = ThreeStepService(database), []

    async def drain(driver):
        await driver.drain()
        return driver.machine.is_written

    async def begin_drain():
        driver = shop.sagas._runtime.engine().drivers[step_context.current_run()]
        drained.append(asyncio.create_task(drain(driver), context=Context()))

    shop.during[3] = begin_drain
    async with shop.coordinator:
        await shop.order()
        assert await drained[0]


@pytest.mark.parametrize("databases", [1, 2])
async def test_previous_owner_cannot_commit_after_a_purge(database, second_database, databases):
    """A purged run has neither the entry nor the claim that would reject a previous owner."""
    ledger = PostgreSQL("ledger", second_database)
    shop = ThreeStepService(database, sweep_interval=3600, others=[ledger])
    async with shop.coordinator:
        engine = shop.coordinator._require_engine()
        (run,) = await start_runs(engine, 1)
        await engine.log.append(run, 0, b"a")
        await engine.log.append(run, 1, b"successor", ended_ms=1)
        await engine.log.forget_sagas(1, ended_before_ms=2)
        operation = TransactionalOperation(
            shop.coordinator, step_claim(run, "1", OperationKind.STEP)
        )
        with pytest.raises(TransactionAborted):
            async with operation.attempt(engine.ids.generate()) as transaction:
                await (await shop.accounts.connection()).execute(NOTE, (1,))
                if databases == 2:
                    await (await ledger.connection()).execute(DEPOSIT)
                transaction.contents.carry(CarriedEntry(run, 1, b"b"))
    assert shop.effects == []


async def test_step_whose_commit_carried_its_entry_records_its_wait_for_rows(database):
    may_commit = asyncio.Event()

    class HeldMemory(Memory):
        async def commit(self, branch):
            await may_commit.wait()
            return await super().commit(branch)

    async def is_waiting():
        return "to commit in stock" in str(await handle.doing())

    stock = HeldMemory("stock")
    shop = ThreeStepService(database, others=[stock])
    shop.during[2] = lambda: stock.put("row", "new")
    async with shop.coordinator:
        handle = await shop.order.start()
        await until(is_waiting)
        assert shop.effects == [1, 2]
        may_commit.set()
        await handle.result()
    assert shop.calls == Counter([1, 2, 3])


async def test_start_does_not_name_a_commit_that_prepares_nothing(database):
    shop = ThreeStepService(database)
    async with shop.coordinator:
        async with shop.coordinator.transaction():
            await (await shop.accounts.connection()).execute(NOTE, (0,))
            handle = await shop.order.enqueue()
        await handle.result()
        start = (await shop.coordinator._require_engine().log.find_saga(handle.id)).start
    assert decode_start(start.body, run=start.run).after is None
