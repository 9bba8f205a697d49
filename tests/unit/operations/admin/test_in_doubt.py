"""A decided transaction that stays unfinished is in doubt, and names the service that it needs."""

from __future__ import annotations

import asyncio
import secrets
import time
from contextlib import AsyncExitStack, suppress

import pytest
from prometheus_client import CollectorRegistry

from syncpoint import Coordinator
from syncpoint._console import stdout_console
from syncpoint._operations.admin.collect import take_snapshot
from syncpoint._operations.admin.detail import describe_transaction
from syncpoint._operations.cli import transactions as cli
from syncpoint._operations.server.access.tokens import Role
from syncpoint.coordinator.log.base import Proposal
from syncpoint.coordinator.metrics import Metrics
from syncpoint.coordinator.model import ABORT, Branch, Decision, Verdict, Xid, id_floor
from syncpoint.coordinator.runtime.scheduling import now_ms
from syncpoint.coordinator.transaction.remote import CalleeTransaction, enlist_votes
from syncpoint.participants.memory import Memory, MemoryStore
from tests.support.operations.server_app import ServerHarness
from tests.support.virtual_time import virtual_clock
from tests.support.waiting import until

pytestmark = virtual_clock

RESTART = "restart stock, which has no live process"


class Database(Memory):
    is_down = False

    async def commit(self, branch):
        if self.is_down:
            raise ConnectionError("down")
        return await super().commit(branch)

    async def rollback(self, branch):
        if self.is_down:
            raise ConnectionError("down")
        return await super().rollback(branch)


class Shop:
    """Services whose databases are all named `db`, and a daemon."""

    def __init__(self, stack, directory):
        self.stack = stack
        self.directory = directory
        self.log = f"memory:{secrets.token_hex(8)}"
        self.stores = {"orders": MemoryStore(), "stock": MemoryStore()}

    def create(self, service, *databases):
        participants = [Database("db", self.stores[name]) for name in databases]
        return Coordinator(self.log, cluster="shop", participants=participants, service=service)

    async def start(self, service):
        return await self.stack.enter_async_context(self.create(service, service))

    async def start_orders(self, age_ms=90_000):
        """Start the service, whose transactions seem to have begun `age_ms` ago."""
        orders = await self.start("orders")
        prefix = id_floor(now_ms() - age_ms)[:-12]
        orders._require_engine().ids.generate = lambda: prefix + secrets.token_hex(6)
        return orders

    async def start_daemon(self, *databases):
        self.daemon = self.create("daemon", *databases)
        await self.daemon.open(sweep=False)
        self.stack.push_async_callback(self.daemon.close)
        self.server = ServerHarness(self.directory, self.daemon, per_second=1e6)
        self.client = self.server.client(self.server.token(Role.READER))

    async def get(self, path):
        await self.server.poll()
        return (await self.client.get(f"/api/v1{path}")).json()

    async def list_alerts(self):
        alerts = (await self.get("/overview"))["alerts"]
        in_doubt = [alert for alert in alerts if alert["name"].startswith("in doubt")]
        return [detail["text"] for alert in in_doubt for detail in alert["details"]]

    async def list_alerting_series(self):
        for _ in range(2):
            await self.daemon.recover()
        registry = CollectorRegistry()
        registry.register(Metrics(self.daemon))
        return [
            (sample.labels["branch_service"], sample.labels["participant"])
            for family in registry.collect()
            for sample in family.samples
            if sample.name == "syncpoint_in_doubt_decided_oldest_seconds" and sample.value > 60
        ]


@pytest.fixture
async def shop(tmp_path, monkeypatch):
    async with AsyncExitStack() as stack:
        shop = Shop(stack, tmp_path)
        earlier = time.time() - 120
        with monkeypatch.context() as patch:  # a log rejects the ids from before its creation
            patch.setattr(time, "time", lambda: earlier)
            async with shop.create("setup"):
                pass
        yield shop


async def commit_half(orders, stock, *, writes=True):
    """Commit a transaction whose branch in stock does not respond after its vote."""
    (database,) = stock.participants
    async with orders.transaction(timeout=2, name="checkout") as transaction:
        if writes:
            await orders.participants[0].put("order", 1)
        callee = CalleeTransaction(stock._require_engine(), transaction.id, 2)
        await database._put(callee, "apples", 1)
        enlist_votes(transaction, (await callee.vote(None)).branches, database)
        database.is_down = True
    return transaction.id


@pytest.mark.parametrize("databases", [(), ("orders",)])
@pytest.mark.parametrize("owner_alive", [True, False])
@pytest.mark.parametrize("stock_alive", [True, False])
async def test_half_commit_is_reported_with_its_service(shop, databases, owner_alive, stock_alive):
    orders = await shop.start_orders()
    stock = await shop.start("stock")
    owner = stock._require_engine().member  # of the first branch in the record
    transaction = await commit_half(orders, stock)
    for service, is_alive in ((orders, owner_alive), (stock, stock_alive)):
        if not is_alive:
            await service.close()
    await shop.start_daemon(*databases)

    advice = "check that stock, which is running, can reach db" if stock_alive else RESTART
    assert await shop.list_alerting_series() == [("stock", "db")]
    assert await shop.list_alerts() == [f"1 transaction is in doubt in db: {advice}"]
    (listed,) = (await shop.get("/transactions?state=in-doubt"))["transactions"]
    shown = await shop.get(f"/transactions/{transaction}")
    assert shown["next"]["text"].startswith(advice)
    assert (shown["state"], shown["version"]) == ("in-doubt", listed["version"])
    assert (shown["began_by"], shown["owner"]) == ("orders", owner)
    states = {branch["service"]: branch["recorded"] for branch in shown["branches"]}
    assert states == {"orders": "ended", "stock": "to be ended"}

    page = (await shop.client.get(f"/transactions/{transaction}")).text
    assert "by <b>orders</b>" in page and "in service stock" in page

    await shop.start("stock")
    await until(lambda: not shop.stores["stock"].prepared)
    await asyncio.sleep(1)
    assert await shop.list_alerts() == await shop.list_alerting_series() == []
    (finished,) = (await shop.get("/transactions?state=committed"))["transactions"]
    assert {branch["service"] for branch in finished["branches"]} == {"orders", "stock"}


@pytest.mark.parametrize("writes", [True, False])
async def test_commands_name_the_services_of_a_half_commit(shop, capsys, writes):
    orders = await shop.start_orders()
    stock = await shop.start("stock")
    transaction = await commit_half(orders, stock, writes=writes)
    await stock.close()

    # A command under the service's name is not a process that recovers its branches.
    await cli._print_transactions(shop.create("stock"), False, None, False)
    listed = " ".join(capsys.readouterr().out.split())
    assert "in-doubt" in listed and f"1 in doubt in db: {RESTART}." in listed
    await shop.start_daemon()
    lookup = await describe_transaction(shop.daemon, transaction)
    cli._print_transaction(lookup.detail, stdout_console())
    shown = " ".join(capsys.readouterr().out.split())
    assert "begun by orders" in shown and "in stock" in shown and RESTART in shown


@pytest.mark.parametrize("caller_alive", [True, False])
@pytest.mark.parametrize(
    ("age_ms", "name", "text"),
    [
        (11_000, "in doubt", "A decided transaction is unfinished"),
        (90_000, "in doubt for long", "The oldest transaction in doubt began"),
    ],
)
async def test_first_poll_alerts_of_a_half_commit(shop, caller_alive, age_ms, name, text):
    orders = await shop.start_orders(age_ms)
    stock = await shop.start("stock")
    await commit_half(orders, stock)
    await stock.close()
    if not caller_alive:
        await orders.close()
    await shop.start_daemon()
    shop.server.context.health.unready_reason = ""

    overview = await shop.get("/overview")
    assert not overview["healthy"]
    (alert,) = overview["alerts"]
    assert (alert["name"], alert["grave"]) == (name, False) and alert["text"].startswith(text)
    assert RESTART in (await shop.client.get("/")).text


@pytest.mark.parametrize("is_recorded", [True, False])
async def test_rollback_that_its_owner_cannot_finish_is_in_doubt(shop, is_recorded):
    orders = await shop.start_orders()
    (database,) = orders.participants
    with suppress(KeyError):
        async with orders.transaction(timeout=2) as transaction:
            await database.put("order", 1)
            if is_recorded:
                await orders._require_engine().log.propose(Proposal(transaction.id, ABORT))
            database.is_down = True
            raise KeyError
    await asyncio.sleep(2)
    await shop.start_daemon()

    advice = "check that orders, which is running, can reach db"
    assert await shop.list_alerts() == [f"1 transaction is in doubt in db: {advice}"]
    assert await shop.list_alerting_series() == [("orders", "db")]
    assert (await shop.get(f"/transactions/{transaction.id}"))["phase"] == "rolling back"

    database.is_down = False
    await until(lambda: not orders._require_engine().drivers)
    await asyncio.sleep(2)
    assert await shop.list_alerts() == []
    shown = await shop.get(f"/transactions/{transaction.id}")
    assert "in the participants that are configured here" in shown["next"]["text"]


async def test_branch_of_an_unknown_resource_under_a_shared_name_is_not_gone(shop):
    """The members of earlier releases are missing from the directory."""
    engine = (await shop.start_orders())._require_engine()
    await shop.start("stock")
    await shop.start_daemon("orders")
    xid = Xid(engine.identity.id, "d" * 16, engine.ids.generate(), secrets.token_hex(8))
    decision = Decision(Verdict.COMMIT, (Branch(xid, "db", b"\x01"),))
    await engine.log.propose(Proposal(xid.transaction, decision))
    (view,) = (await take_snapshot(shop.daemon)).views
    assert [branch.state for branch in view.branches] == ["not configured"]


async def test_long_transactions_that_commit_normally_are_not_in_doubt(shop):
    """Completion records are written in batches, so some record is unfinished at any time."""
    orders = await shop.start_orders()
    await shop.start_daemon()

    async def commit_many():
        for number in range(80):
            async with orders.transaction() as transaction:
                await orders.participants[0].put(transaction.id, number)
            await asyncio.sleep(0.05)

    load = asyncio.create_task(commit_many())
    snapshot = None
    states = set()
    while not load.done():
        await asyncio.sleep(0.13)
        snapshot = await take_snapshot(shop.daemon, previous=snapshot)
        states |= {(view.state, view.phase) for view in snapshot.views}
    await load
    assert states == {("in-flight", "committing")}


@pytest.mark.parametrize("stock_alive", [True, False])
async def test_half_commit_becomes_in_doubt_by_age_and_keeps_its_version(
    shop, monkeypatch, stock_alive
):
    stock = await shop.start("stock")
    await commit_half(await shop.start_orders(age_ms=0), stock)
    if not stock_alive:
        await stock.close()
    await shop.start_daemon()
    limit = "syncpoint._operations.admin.collect.IN_DOUBT_AFTER_MS"
    monkeypatch.setattr(limit, 3_600_000)
    young = await take_snapshot(shop.daemon)
    await asyncio.sleep(2)
    young = await take_snapshot(shop.daemon, previous=young)
    monkeypatch.setattr(limit, -1000)
    old = await take_snapshot(shop.daemon, previous=young)
    assert [view.state for view in (*young.views, *old.views)] == ["in-flight", "in-doubt"]
    assert young.views[0].version == old.views[0].version


@pytest.mark.parametrize(("outage_seconds", "warnings"), [(6, 0), (120, 1)])
async def test_client_warns_of_stopped_service_only_after_lasting_wait(
    shop, caplog, outage_seconds, warnings
):
    orders = await shop.start_orders()
    stock = await shop.start("stock")
    await commit_half(orders, stock)
    await stock.close()
    await orders.close()
    await shop.start("orders")
    await asyncio.sleep(outage_seconds)
    await shop.start("stock")
    await asyncio.sleep(120)
    assert not shop.stores["stock"].prepared
    assert caplog.text.count("commits of a stopped process wait") == warnings
