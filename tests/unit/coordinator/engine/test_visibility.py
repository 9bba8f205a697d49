"""The wait for a commit's rows, in a process that lacks the database and in the commit's owner."""

from __future__ import annotations

import asyncio

import pytest

from syncpoint import AlreadyDecided, Coordinator, LogUnavailable, Settings
from syncpoint.coordinator.engine import visibility
from syncpoint.coordinator.errors import CoordinatorClosed
from syncpoint.coordinator.log.base import Incident
from syncpoint.coordinator.model import BranchOutcomeKind, id_floor
from syncpoint.testing import Memory
from tests.support.virtual_time import virtual_clock

pytestmark = virtual_clock


class StalledMemory(Memory):
    """A store whose second phase waits for `may_commit`."""

    def __init__(self, name, identity):
        super().__init__(name)
        self.store.identity = identity
        self.may_commit = asyncio.Event()

    async def commit(self, branch):
        await self.may_commit.wait()
        return await super().commit(branch)


class Cluster:
    def __init__(self):
        self.stock = Memory("stock")
        self.ledger = StalledMemory("ledger", "memory:ledger")
        self.events = StalledMemory("events", "kafka:cluster")
        self.owner = Coordinator(
            "memory:visibility",
            cluster="shop",
            participants=[self.stock, self.ledger, self.events],
            settings=Settings(max_concurrency=1000),
        )
        self.reader = Coordinator("memory:visibility", cluster="shop")

    @property
    def engine(self):
        return self.reader._require_engine()

    async def commit(self, store, timeout=1, **options):
        """Write to `store`, and return the id once the commit has ended or its deadline passed."""
        async with self.owner.transaction(timeout=timeout, **options) as transaction:
            await store.put(transaction.id, 1)
        return transaction.id

    async def start_waiting(self, transaction):
        waiter = asyncio.create_task(self.engine.visibility.wait([transaction]))
        await asyncio.sleep(30)
        assert not waiter.done()
        return waiter


@pytest.fixture
async def cluster():
    cluster = Cluster()
    async with cluster.owner:
        await cluster.reader.open(sweep=False)
        yield cluster
        await cluster.reader.close()
        cluster.ledger.may_commit.set()
        cluster.events.may_commit.set()


@pytest.fixture
def requests(cluster):
    """The kinds of the reader's log requests."""
    kinds = []

    def observe(kind, request):
        kinds.append(kind)
        return request

    cluster.engine.log.watch = observe
    return kinds


async def test_wait_ends_when_rows_are_visible_and_is_logged_once(cluster, records):
    transaction = await cluster.commit(cluster.ledger)
    waiter = await cluster.start_waiting(transaction)
    assert records.one("rows-awaited", transaction).participants == "ledger"
    message = records.one("rows-awaited", transaction).getMessage()
    assert "is not known to have ended in ledger" in message
    assert "`syncpoint recover`" in message
    assert cluster.engine.visibility.describe(transaction).endswith("to commit in ledger")
    cluster.ledger.may_commit.set()
    assert await waiter == set()
    assert transaction in cluster.ledger.committed


async def test_wait_ignores_kafka_and_unknown_ids_and_other_commits(cluster):
    stalled = await cluster.commit(cluster.ledger)
    others = [await cluster.commit(store) for store in (cluster.stock, cluster.events)]
    others += [id_floor(1), id_floor(2**47)]
    assert await cluster.engine.visibility.wait([stalled, *others], 5) == {stalled}


async def test_thousand_waiters_share_one_poll_that_only_reads(cluster, requests):
    transactions = await asyncio.gather(*(cluster.commit(cluster.ledger) for _ in range(100)))
    waiters = asyncio.gather(*(cluster.engine.visibility.wait([id]) for id in transactions * 10))
    await asyncio.sleep(5)
    requests.clear()
    await asyncio.sleep(10 * visibility.POLL_SECONDS)
    assert set(requests) == {"read"}
    assert len(requests) <= 22  # the records and the incidents
    cluster.ledger.may_commit.set()
    assert not any(await waiters)


async def test_poll_stops_after_last_waiter_is_cancelled(cluster, requests):
    waiter = await cluster.start_waiting(await cluster.commit(cluster.ledger))
    waiter.cancel()
    await asyncio.sleep(2 * visibility.LINGER_SECONDS)
    requests.clear()
    await asyncio.sleep(10)
    assert requests == []


async def test_unreachable_log_proves_nothing(cluster, monkeypatch):
    async def fail(*_):
        raise LogUnavailable("down")

    transaction = await cluster.commit(cluster.stock)
    with monkeypatch.context() as patch:
        patch.setattr(cluster.engine.log, "read", fail)
        assert await cluster.engine.visibility.wait([transaction], 0) == {transaction}
        waiter = await cluster.start_waiting(transaction)
    assert await waiter == set()


async def test_incident_ends_wait(cluster):
    waiter = await cluster.start_waiting(await cluster.commit(cluster.ledger))
    await report_incident(cluster)
    assert await waiter == set()


async def report_incident(cluster):
    (branch,) = await cluster.ledger.recover()
    kind = BranchOutcomeKind.HEURISTIC_ROLLBACK
    await cluster.engine.log.report(Incident(str(branch.xid), "ledger", kind, "restored", 0))


@pytest.mark.parametrize("interval", [0.1, 2, 10])
async def test_incident_releases_caller_that_polls(cluster, interval):
    lost = await cluster.commit(cluster.ledger)
    assert await cluster.engine.visibility.wait([lost], 0) == {lost}
    await asyncio.sleep(interval)
    await report_incident(cluster)
    stalled = await cluster.commit(cluster.ledger)
    results = []
    for _ in range(25):
        results.append(await cluster.engine.visibility.wait([lost, stalled], 0))
        await asyncio.sleep(interval)
    assert results[-5:] == [{stalled}] * 5


async def test_incident_releases_first_wait_of_a_process(cluster):
    lost = await cluster.commit(cluster.ledger)
    await report_incident(cluster)
    assert await cluster.engine.visibility.wait([lost], 0) == set()


async def test_closing_fails_wait(cluster):
    waiter = await cluster.start_waiting(await cluster.commit(cluster.ledger))
    await cluster.reader.close()
    with pytest.raises(CoordinatorClosed):
        await waiter


async def test_each_repeat_of_a_key_waits_until_its_own_deadline(cluster):
    async def repeat(timeout):
        with pytest.raises(AlreadyDecided):
            await cluster.commit(cluster.ledger, timeout, key="order")
        return bool(cluster.ledger.committed)

    await cluster.commit(cluster.ledger, key="order")
    asyncio.get_running_loop().call_later(10, cluster.ledger.may_commit.set)
    assert await asyncio.gather(repeat(20), repeat(5)) == [True, False]
