"""A worker frees its prepared branch although the caller's decision does not reach it.

No sweep runs, and deadlock detection is off.
"""

from __future__ import annotations

import asyncio
import threading
from contextlib import asynccontextmanager, suppress

import httpx
import pytest
from flask import Flask
from sqlalchemy import create_engine

from syncpoint import Coordinator
from syncpoint.coordinator.engine import callee_branches
from syncpoint.coordinator.engine.recovery.rules import get_branch_verdict
from syncpoint.coordinator.model import BranchOutcomeKind
from syncpoint.http import Services, WSGITransactionMiddleware
from syncpoint.kafka import Kafka
from syncpoint.mysql import MySQL
from syncpoint.participants.http.messages import SECOND_PHASE_PATH
from syncpoint.postgres import PostgreSQL
from tests.support.participants.http.services import SECRET, SETTINGS, serving_wsgi
from tests.support.servers.postgres import query
from tests.support.waiting import PATIENCE, until

pytestmark = pytest.mark.usefixtures("no_periodic_sweeps")

CREDIT = "UPDATE account SET balance = balance + 1 WHERE id = 'alice'"
BALANCE = "SELECT balance FROM account WHERE id = 'alice'"
both_outcomes = pytest.mark.parametrize("commits", [True, False], ids=["commit", "abort"])


class Worker:
    """One worker of a Flask service, whose only view calls `work(participant)`."""

    def __init__(self, log, participant, work):
        self.participant = participant
        self.coordinator = Coordinator(
            log, cluster="shop", participants=[participant], settings=SETTINGS
        )
        self.requests = 0
        app = Flask("stock")
        self.app = WSGITransactionMiddleware(app, coordinator=self.coordinator, secret=SECRET)

        @app.post("/")
        @self.coordinator.transactional
        def view():
            self.requests += 1
            work(participant)
            return ""


def credit(participant):
    with participant.blocking.connection().cursor() as cursor:
        cursor.execute(CREDIT)


def route(calls, decisions):
    def balance_load(environ, start):
        app = decisions if environ["PATH_INFO"].endswith(SECOND_PHASE_PATH) else calls
        return app(environ, start)

    return balance_load


@pytest.fixture
def log(tmp_path):
    return f"sqlite:///{tmp_path / 'syncpoint.db'}"


@pytest.fixture
def start_worker(log):
    workers = []

    def start(participant, work=credit):
        workers.append(Worker(log, participant, work))
        return workers[-1]

    yield start
    for worker in workers:
        worker.coordinator.blocking.close()


@pytest.fixture(params=["postgres", "mysql", "mysql-engine"])
def stock(request):
    """A function that creates a participant, and one that reads the balance."""
    if request.param == "postgres":
        url = request.getfixturevalue("database")
        return lambda: PostgreSQL("stock", url, pool_size=2), lambda: query(url, BALANCE)[0][0]
    database = request.getfixturevalue("mysql_database")

    def create():
        if request.param == "mysql":
            return MySQL("stock", database.url, pool_size=2)
        engine = create_engine(database.engine_url("pymysql"))
        request.addfinalizer(engine.dispose)
        return MySQL("stock", engine, pool_size=2)

    return create, lambda: database.query(BALANCE)[0][0]


class Caller:
    def __init__(self, log, url):
        services = Services("services", url, secret=SECRET)
        self.coordinator = Coordinator(
            log, cluster="shop", participants=[services], settings=SETTINGS
        )
        transport = services.transport()
        self.client = httpx.AsyncClient(transport=transport, base_url=url, timeout=PATIENCE)
        self.has_votes = asyncio.Event()

    async def call(self):
        (await self.client.post("/")).raise_for_status()

    async def order(self, *, commits=True, decides_when=lambda: True):
        with suppress(ZeroDivisionError):
            async with self.coordinator.transaction():
                await self.call()
                self.has_votes.set()
                await until(decides_when)
                if not commits:
                    raise ZeroDivisionError


@asynccontextmanager
async def calling(log, app, *, threaded=True):
    with serving_wsgi(app, threaded=threaded) as url:
        caller = Caller(log, url)
        async with caller.coordinator, caller.client:
            yield caller


def count_calls(monkeypatch, target, name):
    calls = []
    method = getattr(target, name)

    def counted(*arguments):
        calls.append(arguments)
        return method(*arguments)

    monkeypatch.setattr(target, name, counted)
    return calls


@both_outcomes
async def test_worker_frees_branches_that_another_finishes(log, stock, start_worker, commits):
    create, read_balance = stock
    first = start_worker(create())
    async with calling(log, route(first.app, start_worker(create()).app)) as caller:
        for _ in range(3):
            await caller.order(commits=commits)
    assert read_balance() == (103 if commits else 100)
    if isinstance(first.participant, MySQL):
        await until(lambda: not first.participant._branches.by_id)
    else:
        await until(lambda: not first.participant._require_open().slots.holders())


@both_outcomes
@pytest.mark.parametrize("waiter", ["order", "call"], ids=["called", "direct"])
async def test_only_thread_gets_row_of_decided_branch(
    log, stock, start_worker, commits, waiter, monkeypatch
):
    # Otherwise the caller would give up its rollback, and then record the abort.
    timeouts = dict.fromkeys(("connect", "read", "write", "pool"), PATIENCE)
    monkeypatch.setattr("syncpoint.participants.http.remote_service._TIMEOUTS", timeouts)
    create, read_balance = stock
    worker = start_worker(create())
    async with calling(log, worker.app, threaded=False) as caller, asyncio.TaskGroup() as tasks:
        tasks.create_task(caller.order(commits=commits, decides_when=lambda: worker.requests == 2))
        await caller.has_votes.wait()
        await getattr(caller, waiter)()
    assert read_balance() == (102 if commits else 101)


async def test_undecided_branch_stays_prepared(log, stock, start_worker, monkeypatch):
    create, read_balance = stock
    worker = start_worker(create())
    listings = count_calls(monkeypatch, worker.participant, "recover")
    async with calling(log, worker.app) as caller, caller.coordinator.transaction():
        await caller.call()
        listings.clear()
        await until(lambda: len(listings) >= 3)
        assert read_balance() == 100
    assert read_balance() == 101


@both_outcomes
async def test_worker_leaves_fresh_decision_to_caller(
    log, database, start_worker, commits, monkeypatch
):
    has_read_decision = threading.Event()

    def get_verdict(record, branch):
        if record is not None:
            has_read_decision.set()
        return get_branch_verdict(record, branch)

    def deliver_after_read(environ, start):
        has_read_decision.wait(PATIENCE)
        return worker.app(environ, start)

    monkeypatch.setattr(callee_branches, "get_branch_verdict", get_verdict)
    monkeypatch.setattr(callee_branches, "DELIVERY_GRACE_SECONDS", PATIENCE)
    worker = start_worker(PostgreSQL("stock", database))
    requests = count_calls(monkeypatch, worker.participant, "commit" if commits else "rollback")
    async with calling(log, route(worker.app, deliver_after_read)) as caller:
        await caller.order(commits=commits)
    assert has_read_decision.is_set()
    assert len(requests) == 1


async def test_branch_of_lost_call_rolls_back_after_commit(log, database, start_worker):
    first = start_worker(PostgreSQL("stock", database))
    second = start_worker(PostgreSQL("stock", database), lambda _: None)

    def repeat_call(environ, start):
        first.app(dict(environ), lambda *_: None)
        return second.app(environ, start)

    async with calling(log, route(repeat_call, second.app)) as caller:
        await caller.order()
    await until(lambda: not first.participant._require_open().slots.holders())
    assert first.requests == 1
    assert query(database, BALANCE) == [(100,)]


async def test_incomplete_mysql_rollback_opens_incident(log, mysql_database, start_worker):
    mysql_database.query("ALTER TABLE account ENGINE = MyISAM")
    worker = start_worker(MySQL("stock", mysql_database.url))

    def unavailable(environ, start):
        start("503 Service Unavailable", [])
        return []

    async with calling(log, route(worker.app, unavailable)) as caller:
        await caller.order(commits=False)
        read_incidents = caller.coordinator._require_engine().log.incidents
        await until(read_incidents)
        (incident,) = await read_incidents()
    assert incident.kind is BranchOutcomeKind.HEURISTIC_HAZARD


async def test_kafka_branch_awaits_caller_and_frees_its_id(
    log, broker, topic, start_worker, monkeypatch
):
    def send(kafka):
        kafka.blocking.send(topic, b"reserved")

    first, second = (
        start_worker(Kafka("events", broker.bootstrap_servers, mode="prepared"), send) for _ in "ab"
    )
    listings = count_calls(monkeypatch, first.participant, "recover")
    commits = count_calls(monkeypatch, first.participant, "commit")
    may_deliver = threading.Event()

    def deliver_late(environ, start):
        may_deliver.wait(PATIENCE)
        return second.app(environ, start)

    async with calling(log, route(first.app, deliver_late)) as caller:
        order = asyncio.create_task(caller.order())
        await caller.has_votes.wait()
        listings.clear()
        await until(lambda: len(listings) >= 2)
        held = first.participant._manager.id_pool.held
        held_before = len(held)
        may_deliver.set()
        await order
    await until(lambda: not held)
    assert held_before == 1
    assert commits == []
