"""The Paxos log in three databases that are killed, frozen, restored and replaced."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import AsyncExitStack, ExitStack, asynccontextmanager, closing

import psycopg
import pytest

from syncpoint.coordinator.config import Settings
from syncpoint.coordinator.errors import ConfigurationError, LogUnavailable
from syncpoint.coordinator.log import open_log
from syncpoint.coordinator.log.base import BelowHorizon, Log, Proposal, Recorded
from syncpoint.coordinator.log.journal import RunSearch
from syncpoint.coordinator.log.paxos import PaxosLog
from syncpoint.coordinator.model import SagaStart, TransactionId
from syncpoint.coordinator.stores.evaluation import collect_access_set
from syncpoint.coordinator.stores.operations import KVTransaction, Put
from syncpoint.coordinator.stores.paxos import sql
from syncpoint.coordinator.stores.paxos.messages import Append
from syncpoint.coordinator.stores.paxos.proposer import BallotView
from syncpoint.participants.postgres.embedded import EmbeddedServer
from tests.integration.conformance.log_suite import LogHarness
from tests.integration.postgres.logs import COMMIT, get_schema, open_log_with_harness
from tests.support.marks import long
from tests.support.proxy import Proxy
from tests.support.servers.paxos import Servers, build_paxos_url, new_log
from tests.support.servers.pgbouncer import Pgbouncer
from tests.support.servers.postgres import query
from tests.support.servers.replicas import BaseBackup, Standby
from tests.support.servers.signals import stopped
from tests.support.waiting import until


@pytest.fixture
def url(paxos: Servers) -> str:
    return new_log(paxos)


@asynccontextmanager
async def with_writers(url: str, count: int = 1) -> AsyncIterator[tuple[Writers, Log, LogHarness]]:
    """Start `count` writing processes and wait for their first decisions."""
    async with open_log_with_harness(url) as (log, log_harness):
        logs = [log, *[await log_harness.open() for _ in range(count - 1)]]
        async with Writers(log_harness, *logs) as writers:
            await writers.wait_for_decisions()
            yield writers, log, log_harness


class Writers:
    """Simulated processes that propose continuously and remember the acknowledged decisions."""

    def __init__(self, log_harness: LogHarness, *logs: Log) -> None:
        self.acknowledged: list[TransactionId] = []
        self._harness = log_harness
        self._tasks = [asyncio.ensure_future(self._decide(log)) for log in logs for _ in range(4)]

    async def _decide(self, log: Log) -> None:
        while True:
            transaction = self._harness.draw()
            try:
                await log.propose(Proposal(transaction, COMMIT))
            except LogUnavailable:
                await asyncio.sleep(0.01)  # timing: paces the workload
                continue
            self.acknowledged.append(transaction)

    async def __aenter__(self) -> Writers:
        return self

    async def __aexit__(self, *_: object) -> None:
        for task in self._tasks:
            task.cancel()
        await asyncio.gather(*self._tasks, return_exceptions=True)

    async def wait_for_decisions(self, count: int = 50) -> None:
        """Wait until `count` more decisions are acknowledged."""
        target = len(self.acknowledged) + count
        await until(lambda: len(self.acknowledged) >= target or any(t.done() for t in self._tasks))
        assert not any(task.done() for task in self._tasks)

    async def stop_and_verify(self, log: Log) -> None:
        """Stop writing and assert that every acknowledged decision is stored."""
        await self.__aexit__()
        readings = await asyncio.gather(
            *(log.read(transaction) for transaction in self.acknowledged)
        )
        assert all(reading.record is not None for reading in readings)


async def find_view(log: Log) -> BallotView:
    """Return the log's ballot. It has none between a failed request and the next one."""
    assert isinstance(log, PaxosLog)
    (view,) = await until(lambda: try_request(log._client.ensure_view()))
    return view


async def find_primary(log: Log, servers: Servers) -> EmbeddedServer:
    view = await find_view(log)
    return servers[view.primary]


async def until_all_vote(url: str, servers: Servers) -> None:
    """Wait until every database votes and is in the same ballot."""
    schema = get_schema(url)
    state = (
        f"SELECT ballot FROM {schema}.acceptor, {schema}.since_crash "
        "WHERE votes AND home = since_crash.tableoid"
    )

    def all_vote() -> bool:
        ballots = {str(query(server.url(), state)) for server in servers}
        return len(ballots) == 1 and "[]" not in ballots

    await until(all_vote)


async def until_progress_is_noted(url: str, servers: Servers) -> None:
    """Wait until every database has noted that its peers are past their present position."""
    schema = get_schema(url)
    position = f"SELECT ballot, last FROM {schema}.acceptor"
    present = max(query(server.url(), position)[0] for server in servers)
    noted = f"SELECT count(*) FROM {schema}.peer WHERE (ballot, last) > {present}"
    peers = len(servers) - 1
    await until(lambda: all(query(server.url(), noted)[0][0] >= peers for server in servers))


async def test_killed_databases_cost_no_decision(paxos: Servers, url: str) -> None:
    """Kill the primary twice, then all databases together, of which one stays down."""
    async with with_writers(url, 2) as (writers, one, _):
        for _ in range(2):
            victim = await find_primary(one, paxos)
            await asyncio.to_thread(victim.kill)
            await writers.wait_for_decisions()
            await asyncio.to_thread(victim.start)
            await writers.wait_for_decisions()
            await until_all_vote(url, paxos)
        await asyncio.gather(*(asyncio.to_thread(server.kill) for server in paxos))
        await asyncio.gather(*(asyncio.to_thread(server.start) for server in paxos[:2]))
        await writers.wait_for_decisions()
        await writers.stop_and_verify(one)


async def test_stalled_writer_blocks_no_database(paxos: Servers, url: str) -> None:
    """The process starts a write at the primary, and then its machine is lost."""
    step = KVTransaction(then=(Put(b"log/key", b"value"),))
    async with with_writers(url) as (writers, log, _):
        view = await find_view(log)
        primary = paxos[view.primary]
        reserve = sql.AcceptorSQL(get_schema(url)).reserve(
            Append(view.ballot, view.known, (step,)), 1, collect_access_set(step)
        )
        with closing(psycopg.connect(primary.url(), autocommit=True)) as stalled:
            stalled.execute(reserve.encode())
            await writers.wait_for_decisions()
            await until_all_vote(url, paxos)
        await writers.stop_and_verify(log)


@pytest.mark.long
async def test_log_survives_crash_behind_transaction_poolers(paxos: Servers, url: str) -> None:
    """They keep a process's connection open while the database behind them crashes."""
    transactions = {"pool_mode": "transaction", "default_pool_size": "3", "server_login_retry": "1"}
    with ExitStack() as stack:
        by_poolers = url
        for server in paxos:
            pooler = stack.enter_context(Pgbouncer([server.url()], transactions))
            by_poolers = by_poolers.replace(server.address, pooler[0].address)
        by_poolers = by_poolers.replace("/postgres?", "/d0?")
        async with with_writers(by_poolers, 2) as (writers, log, _):
            victim = await find_primary(log, paxos)
            await asyncio.to_thread(victim.kill)
            await writers.wait_for_decisions()
            await asyncio.to_thread(victim.start)
            await until_all_vote(url, paxos)
            await writers.wait_for_decisions()
            await writers.stop_and_verify(log)


async def test_unresponsive_primary_is_replaced(paxos: Servers, url: str) -> None:
    async with with_writers(url) as (writers, log, _):
        victim = await find_primary(log, paxos)
        with stopped(victim):
            await writers.wait_for_decisions()
            assert await find_primary(log, paxos) is not victim
        await writers.wait_for_decisions()
        await writers.stop_and_verify(log)


async def test_saga_search_does_not_read_a_former_primary(paxos: Servers, url: str) -> None:
    """One process keeps its ballot while another replaces the primary and starts a saga."""
    async with open_log_with_harness(url) as (log, log_harness):
        other, victim = await log_harness.open(), await find_primary(log, paxos)
        start = SagaStart("order-1", log_harness.draw(), "place", b"")
        with stopped(victim):
            async with asyncio.timeout(60):
                while not await try_request(other.start_saga(start)):
                    pass
        async with asyncio.timeout(60):
            while not (found := await try_request(log.search_sagas(RunSearch(), 5))):
                pass
        assert [run.start for run in found[0]] == [start]


async def try_request(request: Awaitable[object]) -> list:
    """Return the result in a list, or an empty list if the log did not respond."""
    try:
        return [await request]
    except LogUnavailable:
        await asyncio.sleep(0.01)  # timing: paces the workload
        return []


@pytest.mark.long
async def test_each_process_is_cut_off_from_another_database(paxos: Servers, url: str) -> None:
    """So whichever is the primary, one of them cannot reach it."""
    async with AsyncExitStack() as stack:
        processes = []
        for _ in range(3):
            proxies = [await stack.enter_async_context(Proxy(server.port)) for server in paxos]
            by_proxies = url
            for server, proxy in zip(paxos, proxies, strict=True):
                by_proxies = by_proxies.replace(server.address, f"127.0.0.1:{proxy.port}")
            writers, log, _ = await stack.enter_async_context(with_writers(by_proxies))
            processes.append((writers, log, proxies))
        for number, (_, _, proxies) in enumerate(processes):
            proxies[number].black_hole()
        await asyncio.gather(*(writers.wait_for_decisions(20) for writers, _, _ in processes))
        for _, _, proxies in processes:
            for proxy in proxies:
                proxy.heal()
        await asyncio.gather(*(writers.wait_for_decisions() for writers, _, _ in processes))
        for writers, log, _ in processes:
            await writers.stop_and_verify(log)


def from_a_base_backup(server: EmbeddedServer, schema: str) -> Callable[[], None]:
    backup = BaseBackup(server)
    backup.take()

    def restore() -> None:
        """Replace the server's data with the backup."""
        replace(server, backup)

    return restore


def replace(server: EmbeddedServer, copy: BaseBackup) -> None:
    """Restart `server` on the data of `copy`."""
    server.stop()
    copy.port = server.port
    server._home, copy._home = copy._home, server._home
    server.start()
    copy.close()


def from_a_standby(server: EmbeddedServer, schema: str) -> Callable[[], None]:
    """It is promoted, and was cut off from its origin for a while."""
    standby = Standby(server).start()
    standby.stop()

    def promote() -> None:
        replace(server, standby)
        query(server.url(), "SELECT pg_promote()")

    return promote


def from_a_dump(server: EmbeddedServer, schema: str) -> Callable[[], None]:
    dump = f"{schema}.sql"
    server._run("pg_dump", f"--dbname={server.url()}", f"--schema={schema}", f"--file={dump}")

    def restore() -> None:
        query(server.url(), f"DROP SCHEMA {schema} CASCADE")
        server._run("psql", f"--dbname={server.url()}", f"--file={dump}", "--quiet")

    return restore


@pytest.mark.long
@pytest.mark.parametrize("prepare", [from_a_base_backup, long(from_a_dump), long(from_a_standby)])
async def test_restored_database_is_resynchronized(
    prepare: Callable[[EmbeddedServer, str], Callable[[], None]], paxos: Servers, url: str
) -> None:
    """The restored database has lost promises and values that it had accepted."""
    async with with_writers(url) as (writers, log, _):
        restore = await asyncio.to_thread(prepare, paxos[2], get_schema(url))
        await writers.wait_for_decisions(200)
        await until_progress_is_noted(url, paxos)
        await writers.wait_for_decisions()
        await asyncio.to_thread(restore)
        await writers.wait_for_decisions()
        await until_all_vote(url, paxos)
        await asyncio.to_thread(paxos[0].kill)  # so that the restored one is needed
        await writers.wait_for_decisions()
        await writers.stop_and_verify(log)


async def test_member_is_replaced_under_load(
    paxos: Servers, url: str, postgres_server: EmbeddedServer
) -> None:
    """Processes whose URL still names the old database keep working."""
    schema, removed = get_schema(url), paxos[2]
    query(postgres_server.url(), f"DROP SCHEMA IF EXISTS {schema} CASCADE")
    login = f"CREATE ROLE {schema} SUPERUSER LOGIN PASSWORD 'secret'"
    for server in (*paxos, postgres_server):
        query(server.url(), login)
    named = [server.address for server in paxos]
    old = build_paxos_url(named, paxos[0], schema).replace(
        f"postgres:{removed.password}", f"{schema}:secret"
    )
    new = old.replace(removed.address, postgres_server.address)
    async with with_writers(old) as (writers, _, log_harness):
        await asyncio.to_thread(removed.kill)
        log = open_log(new)[0]
        assert isinstance(log, PaxosLog)
        await log.create()
        await writers.wait_for_decisions()
        async with open_log_with_harness(new) as (other, _):
            await asyncio.to_thread(paxos[1].kill)
            result = await other.propose(Proposal(log_harness.draw(), COMMIT))
            assert isinstance(result, Recorded), "the new member counts"
            await asyncio.to_thread(paxos[1].start)
            await writers.wait_for_decisions()
            await writers.stop_and_verify(other)


@pytest.mark.long
async def test_two_restored_databases_need_operator(paxos: Servers, url: str) -> None:
    async with with_writers(url) as (writers, log, log_harness):
        undecided = log_harness.draw()
        restores = [await asyncio.to_thread(from_a_base_backup, server, "") for server in paxos[1:]]
        await until_progress_is_noted(url, paxos)
        await writers.wait_for_decisions(100)
        await writers.stop_and_verify(log)
    for restore in restores:
        await asyncio.to_thread(restore)
    with pytest.raises(ConfigurationError, match="syncpoint log restored"):
        await open_log(url)[0].open()
    await open_log(url)[0].mark_restored()  # type: ignore[attr-defined]
    async with open_log_with_harness(url) as (log, _):
        assert isinstance(await log.propose(Proposal(undecided, COMMIT)), BelowHorizon)


@pytest.mark.long
async def test_old_versions_and_deletions_are_dropped(
    paxos: Servers, url: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A database that was down meanwhile receives a full copy."""
    monkeypatch.setattr(sql, "TOMBSTONE_RETENTION_SLOTS", 10)
    async with open_log_with_harness(url) as (log, log_harness):
        await asyncio.to_thread(paxos[2].kill)
        for _ in range(5):
            ids = [log_harness.draw() for _ in range(40)]
            for item in ids:
                await log.propose(Proposal(item, COMMIT))
            await log.raise_horizon(log_harness.draw())
            while await log.forget(100):
                pass
        await asyncio.to_thread(paxos[2].start)
        async with Writers(log_harness, log) as writers:
            await writers.wait_for_decisions(1)
            await until_all_vote(url, paxos)
            await writers.wait_for_decisions(
                4 * 2 * sql.TOMBSTONE_RETENTION_SLOTS
            )  # four may share a slot
        await log.forget(100)
        deletions = f"SELECT count(*) FROM {get_schema(url)}.entry WHERE value IS NULL"
        for item in paxos:
            assert int(str(query(item.url(), deletions)[0][0])) < 10


async def test_log_check_findings(paxos: Servers, url: str) -> None:
    log, _ = open_log(url)
    before = await log.check(Settings())  # type: ignore[attr-defined]
    assert before.log is None and "the first process that opens it" in str(before.findings)
    identity = await log.open()
    await log.close()
    report = await log.check(Settings())  # type: ignore[attr-defined]
    assert report.log == identity.id
    assert "3 of 3 databases have the whole log" in str(report.findings)
    await asyncio.to_thread(paxos[2].kill)
    report = await log.check(Settings())  # type: ignore[attr-defined]
    assert "2 of 3 databases have the whole log" in str(report.findings)
    with pytest.raises(LogUnavailable, match="all its databases"):
        await open_log(new_log(paxos))[0].open()


async def test_log_needs_only_table_privileges(paxos: Servers, url: str) -> None:
    schema = get_schema(url)
    role = f"poor_{schema}"
    for server in paxos:
        query(server.url(), f"CREATE ROLE {role} LOGIN PASSWORD 'secret'")
    restricted = url.replace(f"postgres:{paxos[0].password}", f"{role}:secret")
    with pytest.raises(ConfigurationError, match="syncpoint log create"):
        await open_log(restricted)[0].open()
    for server in paxos:
        with psycopg.connect(server.url(), autocommit=True) as connection:
            connection.execute(sql.create_tables_sql(schema, role).encode())
    async with open_log_with_harness(restricted) as (log, log_harness):
        assert isinstance(await log.propose(Proposal(log_harness.draw(), COMMIT)), Recorded)
        assert await log.forget(10) == 0
