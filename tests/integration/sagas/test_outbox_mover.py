"""I17: workers move the rows of the saga outbox once and in order, whatever fails."""

from __future__ import annotations

import asyncio
import logging
import sys
from contextlib import asynccontextmanager, suppress
from contextvars import ContextVar
from datetime import UTC, datetime, timedelta
from textwrap import dedent
from urllib.parse import urlsplit

import psycopg
import pytest
from msgspec.structs import replace
from psycopg.conninfo import make_conninfo

from syncpoint import Coordinator, NoSuchSaga, Sagas, TransactionError
from syncpoint.coordinator.errors import LogUnavailable
from syncpoint.coordinator.members.jobs import Pause
from syncpoint.coordinator.runtime import failpoint
from syncpoint.coordinator.runtime.payloads import Payloads, is_encoded
from syncpoint.coordinator.stores.postgresql.session import ScriptRunner
from syncpoint.participants.postgres.connection.server_connection import RESPONSE_TIMEOUT
from syncpoint.participants.postgres.sql import saga_outbox_table
from syncpoint.participants.postgres.sql.saga_outbox_table import DEFINITION, TABLE
from syncpoint.postgres import PostgreSQL
from syncpoint.saga.journal import outbox_rows, starts, store
from syncpoint.saga.journal.retention import build_tombstone
from syncpoint.saga.worker import outbox_mover, outbox_writer
from syncpoint.saga.worker.polling import MAX_BATCH
from syncpoint.schema import schema_statements
from syncpoint.testing import FAST_SETTINGS
from tests.support.marks import long_except
from tests.support.proxy import Fault, Proxy
from tests.support.servers import paxos, postgres
from tests.support.servers.etcd import new_prefix
from tests.support.servers.pgbouncer import Pgbouncer
from tests.support.servers.postgres import query
from tests.support.waiting import PATIENCE, until

PLAIN = Payloads()
LOGS = "sqlite", "postgresql", "etcd", "paxos", "consul", "zookeeper"
tenant: ContextVar[str] = ContextVar("mover_tenant", default="")


class Reversing:
    """A payload codec that decodes only what was encoded with its key."""

    def __init__(self, key):
        self.key = key

    def encode(self, data):
        return self.key + data[::-1]

    def decode(self, data):
        if not data.startswith(self.key):
            raise KeyError
        return data[len(self.key) :][::-1]


class Service:
    """One process. With `run=False` it moves rows only when a test says so."""

    def __init__(self, log, *databases, name="shop", cluster="main", run=True, codec=None):
        self.calls = []
        participants = [PostgreSQL(f"db{n}", url) for n, url in enumerate(databases)]
        self.coordinator = Coordinator(
            log,
            cluster=cluster,
            participants=participants,
            settings=FAST_SETTINGS,
            payload_codec=codec,
        )
        self.sagas = sagas = Sagas(self.coordinator, service=name, run=run)

        @sagas.step(harmless=True)
        async def note(number: int) -> None:
            self.calls.append(number)

        @sagas.saga
        async def job(number: int) -> int:
            await note(number)
            return number

        @sagas.saga
        async def collect(number: int) -> list[int]:
            return [await sagas.event("item", int) for _ in range(number)]

        self.job = job

    async def __aenter__(self):
        await self.coordinator.__aenter__()
        return self

    async def __aexit__(self, *details):
        await self.coordinator.__aexit__(*details)

    @property
    def engine(self):
        return self.sagas._runtime.engine()

    async def result(self, saga_id):
        async def exists():
            try:
                return await store.resolve_saga_id(self.engine.journal, saga_id, "")
            except NoSuchSaga:
                return None

        await until(exists)
        return await asyncio.wait_for(self.sagas.handle(saga_id).result(), PATIENCE)


def start(saga_id, number=1, name="job", *, sender="shop", to="shop", payloads=PLAIN, at_ms=0):
    body = starts.build_input_record(name, {"number": number}, to, at_ms)
    return outbox_rows.encode_start(payloads, "main", sender, name, saga_id, body)


def event(saga_id, value, *, payloads=PLAIN):
    sent = store.create_event("item", value, None, "shop")
    return outbox_rows.encode_event(payloads, "main", "shop", saga_id, sent)


def insert(connection, *rows, notifies=False):
    for row in rows:
        connection.execute(*saga_outbox_table.build_insert(row, notifies=notifies))


def commit(url, *rows, notifies=False):
    with psycopg.connect(url) as connection:
        insert(connection, *rows, notifies=notifies)


def read_rows(url):
    return query(url, f"SELECT saga, problem FROM {TABLE} ORDER BY id")


def count_records(caplog, text):
    return sum(text in record.getMessage() for record in caplog.records)


@pytest.fixture
def url(database):
    query(database, f"DROP TABLE IF EXISTS {TABLE}; {DEFINITION.create}")
    yield database
    query(database, f"DROP TABLE IF EXISTS {TABLE}")


@pytest.fixture
def log(tmp_path):
    return f"sqlite:///{tmp_path}/log.db"


@asynccontextmanager
async def paused_after_read(service, monkeypatch):
    """Let a process read a batch, and write it only after the block."""
    writer = service.engine.mover._tables[0]._writer
    write, has_read, may_resume = writer.write, asyncio.Event(), asyncio.Event()

    async def write_late(*arguments):
        has_read.set()
        await may_resume.wait()
        return await write(*arguments)

    monkeypatch.setattr(writer, "write", write_late)
    moving = asyncio.create_task(service.engine.mover.move_all())
    await asyncio.wait_for(has_read.wait(), PATIENCE)
    try:
        yield
    finally:
        may_resume.set()
        await asyncio.wait_for(moving, PATIENCE)


def lose_next_response(monkeypatch, journal, method):
    write = getattr(journal, method)

    async def write_and_fail(*arguments, **options):
        monkeypatch.setattr(journal, method, write)
        await write(*arguments, **options)
        raise LogUnavailable("the response was lost")

    monkeypatch.setattr(journal, method, write_and_fail)


async def purge(service):
    journal = service.engine.journal
    assert await journal.forget_sagas(100, ended_before_ms=2**60, keep=build_tombstone)


@pytest.mark.parametrize("kind", long_except(LOGS, "postgresql"))
async def test_workers_move_each_committed_row_once(url, log, kind, request):
    if kind == "postgresql":
        log = postgres.new_log(request.getfixturevalue("postgres_server"))
    elif kind == "paxos":
        log = paxos.new_log(request.getfixturevalue(kind))
    elif kind != "sqlite":
        log = request.getfixturevalue(kind).url(new_prefix())
    rows = [start(None, number) for number in range(20)]
    async with Service(log, url) as one, Service(log, url) as other:
        with psycopg.connect(url) as connection:
            insert(connection, start("rolled back", 99))
            connection.rollback()
            insert(connection, start("it's é", 3, "collect"), *rows)
            insert(connection, *(event("it's é", value) for value in (7, 7, 8)))
        await asyncio.gather(one.engine.mover.move_all(), other.engine.mover.move_all())
        assert [await one.result(row.saga) for row in rows] == [*range(20)]
        assert await one.result("it's é") == [7, 7, 8]
        await until(lambda: not read_rows(url))
        assert len(await one.sagas.list()) == 21


async def test_row_with_lower_id_is_moved_when_it_commits_later(url, log):
    async with Service(log, url) as worker:
        with psycopg.connect(url) as slow:
            insert(slow, start("slow", 1))
            commit(url, start("fast", 2))
            assert await worker.result("fast") == 2
        assert await worker.result("slow") == 1


async def test_paused_worker_does_not_restart_a_purged_saga(url, log, monkeypatch):
    generated = start(None, 1)
    commit(url, generated, start("named", 2))
    async with Service(log, url, run=False) as paused:
        async with paused_after_read(paused, monkeypatch), Service(log, url) as worker:
            assert [await worker.result(saga) for saga in (generated.saga, "named")] == [1, 2]
            await until(lambda: not read_rows(url))
            await purge(worker)
        assert not await paused.sagas.list()


async def test_paused_worker_does_not_repeat_an_event(url, log, monkeypatch):
    commit(url, start("list", 3, "collect"), event("list", 1))
    async with (
        Service(log, url, run=False) as paused,
        Service(log, url, run=False) as other,
        paused_after_read(paused, monkeypatch),
    ):
        commit(url, event("list", 2))
        await other.engine.mover.move_all()
    commit(url, event("list", 3))
    async with Service(log, url) as worker:
        assert await worker.result("list") == [1, 2, 3]


@pytest.mark.parametrize("codec", [None, Reversing(b"key")], ids=["plain", "encoded"])
async def test_crash_before_the_delete_is_a_repeat_even_after_the_purge(
    url, log, codec, monkeypatch
):
    def crash(point):
        if point == "saga-outbox.written":
            raise KeyError

    crashed, worker = Service(log, url, run=False, codec=codec), Service(log, codec=codec)
    for service in (crashed, worker):
        service.sagas.context_variable(tenant, str)
    async with crashed:
        tenant.set("acme")
        async with await psycopg.AsyncConnection.connect(url) as connection:
            await crashed.job.ahead(timedelta(hours=1)).using(connection).enqueue(5)
        with monkeypatch.context() as patch, pytest.raises(KeyError):
            patch.setattr(failpoint, "handler", crash)
            await crashed.engine.mover.move_all()
        ((saga_id, _),) = read_rows(url)
        async with worker:
            assert await worker.result(saga_id) == 5
            await purge(worker)
        await crashed.engine.mover.move_all()
        assert not read_rows(url)
        assert not await crashed.sagas.list()


async def test_lost_responses_of_the_log_and_the_database(url, log, postgres_server, monkeypatch):
    async with Proxy(postgres_server.port) as proxy, Service(log, proxy.url(url)) as worker:
        for name in ("start_saga", "append"):
            lose_next_response(monkeypatch, worker.engine.journal, name)
        proxy.on(b"DELETE FROM " + TABLE.encode(), Fault.LOSE_REQUEST)
        commit(url, start("list", 2, "collect"), event("list", 1))
        await until(lambda: not read_rows(url))
        commit(url, event("list", 2))
        assert await worker.result("list") == [1, 2]
        assert proxy.fired


async def test_held_events_precede_later_ones_once_their_saga_starts(url, log, monkeypatch):
    monkeypatch.setattr(outbox_mover, "MAX_ROWS_PER_SAGA", 2)
    async with Service(log, url, run=False) as mover:
        commit(url, event("late", 1), event("late@shop", 2), event("late", 3), event("late", 4))
        await mover.engine.mover.move_all()
        assert read_rows(url)[0] == ("late", outbox_writer.NO_SAGA)
        commit(url, start("late", 5, "collect"), event("late", 5))
        await mover.engine.mover.move_all()
    async with Service(log, url) as worker:
        assert await worker.result("late") == [1, 2, 3, 4, 5]


async def test_start_that_committed_first_may_have_the_later_id(url, log):
    with psycopg.connect(url) as sender:
        insert(sender, event("list", 1))
        commit(url, start("list", 1, "collect"))
    async with Service(log, url, run=False) as mover:
        assert await mover.engine.mover.move_saga("list")
        assert not read_rows(url)


async def test_bad_rows_stay_with_their_reason_and_delay_no_other(url, log, caplog):
    secret = Payloads(Reversing(b"other"))
    async with Service(log, url) as worker:
        commit(url, start("taken", 1), start("list", 1, "collect"))
        await worker.result("taken")
        commit(
            url,
            start("taken", 1),
            start("taken", 424242),
            event("taken", 1),
            event("missing", 1),
            start("encoded", payloads=secret),
            replace(event("list", 0), payload=b"damaged"),
            replace(start("newer"), kind="unknown"),
            event("list", "no number"),
            event("list", 2),
        )
        assert await worker.result("list") == [2]
        await until(lambda: count_records(caplog, "is held") == 5)
        assert read_rows(url) == [
            ("taken", outbox_writer.CONFLICT),
            ("missing", outbox_writer.NO_SAGA),
            ("encoded", outbox_writer.UNDECODED),
            ("list", outbox_writer.UNREADABLE),
            ("newer", outbox_writer.UNREADABLE),
        ]
    assert count_records(caplog, "is dropped: the saga has ended") == 1
    assert not count_records(caplog, "424242")
    assert worker.calls == [1]


async def test_undecodable_event_keeps_its_place_until_a_worker_has_the_key(url, log):
    codec = Reversing(b"key")
    commit(url, start("list", 2, "collect"), event("list", 1, payloads=Payloads(codec)))
    async with Service(log, url, run=False) as keyless:
        await keyless.engine.mover.move_all()
        commit(url, event("list", 2))
        await keyless.engine.mover.move_all()
    assert read_rows(url) == [("list", outbox_writer.UNDECODED), ("list", outbox_writer.BEHIND)]
    async with Service(log, url, codec=codec) as worker:
        assert await worker.result("list") == [1, 2]


async def test_backlog_of_held_rows_is_moved_without_pauses_once_it_can_be(url, log, monkeypatch):
    commit(url, *(start(f"held-{n}", at_ms=2**42) for n in range(5 * MAX_BATCH // 2)))
    query(url, f"UPDATE {TABLE} SET problem = '{outbox_writer.UNDECODED}', retry_at = now()")
    monkeypatch.setattr(outbox_mover, "RETRIES_PER_SWEEP", 1)
    batches, move = [], outbox_mover._TableMover.move
    monkeypatch.setattr(
        outbox_mover._TableMover, "move", lambda *each: batches.append(0) or move(*each)
    )
    async with Service(log, url):
        await until(lambda: len(batches) > 4 or not read_rows(url))
    assert len(batches) == 4


async def test_polls_rest_after_reading_past_the_backlog_of_another_service(url, log, monkeypatch):
    query(
        url,
        f"INSERT INTO {TABLE} (cluster, service, target_service, saga, kind, name, payload) "
        "SELECT 'main', 'stock', 'stock', n, 'event', 'item', '' FROM generate_series(1, 30000) n",
    )
    pauses, choose = [], outbox_mover._OutboxJob._choose_pause

    def note_pause(job):
        pause = choose(job)
        if job._poll_seconds and not job._seen:
            pauses.append((pause, min(5 * job._poll_seconds, FAST_SETTINGS.sweep_interval)))
        return pause

    monkeypatch.setattr(outbox_mover._OutboxJob, "_choose_pause", note_pause)
    commit(url, start("own", 1))
    async with Service(log, url) as worker:
        assert await worker.result("own") == 1
        await until(lambda: len(pauses) >= 3)
    assert all(pause.seconds >= least for pause, least in pauses)


async def test_reads_do_not_grow_with_held_rows_or_the_backlog(url, log):
    query(url, f"ANALYZE {TABLE}")
    columns = "cluster, service, target_service, saga, kind, name, payload, retry_at"
    query(
        url,
        f"INSERT INTO {TABLE} ({columns}) SELECT 'main', 'shop', 'shop', n, 'event', 'item', '', "
        "CASE WHEN n <= 20000 THEN now() ELSE '-infinity' END FROM generate_series(1, 40000) n",
    )
    async with Service(log, url, run=False) as mover:
        table = mover.engine.mover._tables[0]
        rows = await table.read_due(retries=3)
        assert len(rows) == MAX_BATCH + 3
        scripts = [
            saga_outbox_table.read_due_sql(table._build_filter(), MAX_BATCH, 3),
            saga_outbox_table.read_sagas_sql(table._build_filter(), ["7"], 100, held_only=True),
            saga_outbox_table.settle_sql(rows, []),
        ]
    with psycopg.connect(url) as connection:
        for script in scripts:
            connection.execute(script)
        (fetched,) = connection.execute(
            f"SELECT seq_tup_read + idx_tup_fetch FROM pg_stat_xact_user_tables "
            f"WHERE relname = '{TABLE}'"
        ).fetchone()
    assert MAX_BATCH < fetched < 4 * MAX_BATCH


async def test_backlog_of_several_batches_keeps_the_order_of_events(url, log):
    count = 2 * MAX_BATCH + 1
    commit(url, start("list", count, "collect"), *(event("list", n) for n in range(count)))
    async with Service(log, url) as worker, Service(log, url):
        assert await worker.result("list") == [*range(count)]


async def test_start_time_is_kept(url, log):
    at = datetime.now(UTC) + timedelta(days=1)
    commit(url, start("later", at_ms=int(at.timestamp() * 1000)), start("now", 2))
    async with Service(log, url) as worker:
        await worker.result("now")
        run = await worker.engine.journal.find_saga("later")
        assert (run.due_ms, worker.calls) == (int(at.timestamp() * 1000), [2])


async def test_service_without_functions_moves_its_rows_for_another(url, log):
    coordinator = Coordinator(
        log, cluster="main", participants=[PostgreSQL("db", url)], settings=FAST_SETTINGS
    )
    Sagas(coordinator, service="web")
    commit(url, start("bill", 3, sender="web", to="billing"))
    async with coordinator, Service(log, name="billing") as billing:
        assert await billing.result("bill") == 3


async def test_worker_command_moves_rows_for_remote_sagas(url, log, tmp_path):
    program = f"""
        from syncpoint import Coordinator, Sagas
        from syncpoint.postgres import PostgreSQL

        coordinator = Coordinator({log!r}, cluster="main", participants=[PostgreSQL("db", {url!r})])

        @Sagas(coordinator, service="web").remote("billing")
        async def job(number: int) -> int: ...
    """
    (tmp_path / "web.py").write_text(dedent(program))
    commit(url, start("bill", 3, sender="web", to="billing"))
    command = sys.executable, "-m", "syncpoint", "worker", "--app", "web:coordinator"
    worker = await asyncio.create_subprocess_exec(*command, cwd=tmp_path)
    try:
        await until(lambda: worker.returncode is not None or not read_rows(url))
    finally:
        with suppress(ProcessLookupError):
            worker.terminate()
        await worker.wait()
    assert (worker.returncode, read_rows(url)) == (0, [])


async def test_services_and_clusters_share_a_table(url, log):
    secret = Payloads(Reversing(b"billing"))
    commit(
        url,
        replace(start("elsewhere"), cluster="other"),
        start("foreign", sender="stock", to="stock"),
        start("locked", sender="billing", payloads=secret),
        start("same", 1, to="stock"),
        start("same", 2),
    )
    async with Service(log, url, codec=Reversing(b"shop")) as shop:
        assert await shop.result("same@shop") == 2
        await until(lambda: len(read_rows(url)) == 3)
        assert read_rows(url) == [("elsewhere", None), ("foreign", None), ("locked", None)]
        stored = await shop.engine.transactions.log.find_saga("same")
        assert not is_encoded(stored.start.body), "its service may lack the codec"


async def test_database_that_hangs_delays_only_its_own_rows(
    url, second_database, log, postgres_server
):
    query(second_database, f"DROP TABLE IF EXISTS {TABLE}; {DEFINITION.create}")
    async with (
        Proxy(postgres_server.port) as proxy,
        Service(log, proxy.url(url), second_database) as worker,
    ):
        proxy.hold(b"FROM " + TABLE.encode())
        await asyncio.wait_for(proxy.held.wait(), PATIENCE)
        commit(url, start("behind", 1))
        commit(second_database, start("free", 2))
        assert await worker.result("free") == 2
        assert worker.calls == [2]
        proxy.deliver.set()
        assert await worker.result("behind") == 1
    query(second_database, f"DROP TABLE {TABLE}")


async def test_second_worker_moves_the_rows_that_the_first_leaves(
    url, postgres_server, monkeypatch
):
    log = postgres.new_log(postgres_server)
    async with Service(log, url) as first, Service(log, url) as second:
        duties = second.engine.transactions.duties
        identity = second.coordinator.participants[0].identity
        (duty,) = await until(
            lambda: [
                name
                for name in duties.offered
                if name.startswith("outbox/") and name.endswith(identity)
            ]
        )
        await until(lambda: not duties.leads(duty))
        writer = first.engine.mover._tables[0]._writer
        monkeypatch.setattr(writer, "write", lambda *_: asyncio.Event().wait())
        commit(url, start("left", 1))
        assert await second.result("left") == 1


async def test_lookup_does_not_wait_for_another_database(url, second_database, log):
    commit(url, start("found"))
    async with (
        Proxy(urlsplit(second_database).port) as proxy,
        Service(log, proxy.url(second_database), url, run=False) as client,
    ):
        proxy.hold(TABLE.encode())
        assert await asyncio.wait_for(client.engine.mover.move_saga("found"), RESPONSE_TIMEOUT / 2)
        proxy.deliver.set()


async def test_missing_table_is_silent_and_noticed_later(url, log, postgres_server, caplog):
    query(url, f"DROP TABLE {TABLE}")
    async with Proxy(postgres_server.port) as proxy, Service(log, proxy.url(url)) as worker:
        await until(lambda: proxy.count(TABLE.encode()) >= 2)
        assert not await worker.engine.mover.move_saga("first")
        assert not proxy.count(b"FROM " + TABLE.encode())
        query(url, ";".join(schema_statements(worker.coordinator, participants=["db0"])))
        commit(url, start("first", 1))
        assert await worker.result("first") == 1
    assert not [record for record in caplog.records if record.levelno >= logging.WARNING]


@pytest.mark.parametrize("has_table", [False, True])
async def test_outage_fails_a_lookup_only_if_the_saga_may_be_waiting(url, log, has_table):
    if not has_table:
        query(url, f"DROP TABLE {TABLE}")
    async with Service(log, url, run=False) as client:
        with pytest.raises(NoSuchSaga):
            await client.sagas.handle("unknown").status()
        name, admin = urlsplit(url).path[1:], make_conninfo(url, dbname="postgres")
        query(admin, f'ALTER DATABASE "{name}" ALLOW_CONNECTIONS false')
        try:
            sessions = f"pg_stat_activity WHERE datname = '{name}'"
            query(admin, f"SELECT pg_terminate_backend(pid, 10000) FROM {sessions}")
            with pytest.raises(TransactionError) as caught:
                await client.sagas.handle("unknown").status()
        finally:
            query(admin, f'ALTER DATABASE "{name}" ALLOW_CONNECTIONS true')
    assert isinstance(caught.value, NoSuchSaga) != has_table


async def test_table_without_any_privilege_counts_as_missing(url, log, caplog):
    async with Service(log, make_conninfo(url, options="-crole=pg_monitor")) as worker:
        with pytest.raises(NoSuchSaga):
            await worker.sagas.handle("unknown").status()
        assert await worker.job(1) == 1
    assert not count_records(caplog, "saga outbox")


async def test_commit_wakes_a_worker_that_has_moved_a_row(url, log, monkeypatch):
    is_listening, pauses, receive = asyncio.Event(), [], ScriptRunner.receive
    monkeypatch.setattr(ScriptRunner, "receive", lambda *each: is_listening.set() or receive(*each))
    async with Service(log, url) as worker:
        commit(url, start("first", 1))
        await asyncio.wait_for(is_listening.wait(), PATIENCE)
        monkeypatch.setattr(outbox_mover, "Pause", lambda *_: pauses.append(0) or Pause(3600))
        await until(lambda: pauses)
        commit(url, start("second", 2), notifies=True)
        assert await worker.result("second") == 2


async def test_polls_suffice_behind_pgbouncer(url, log):
    with Pgbouncer([url], {"pool_mode": "transaction", "default_pool_size": "1"}) as pooler:
        (pooled,) = pooler.urls
        async with Service(log, pooled) as worker:
            for number in range(2):
                async with await psycopg.AsyncConnection.connect(pooled) as connection:
                    await worker.job.with_id(f"job-{number}").using(connection).enqueue(number)
                assert await worker.result(f"job-{number}") == number
            state = "SELECT count(*), current_setting('enable_sort') FROM pg_listening_channels()"
            assert await asyncio.to_thread(query, pooled, state) == [(0, "on")]
