"""A slow transaction's only branch is its last resource if it cannot prepare."""

from __future__ import annotations

import asyncio
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path

import psycopg
import pytest
from psycopg.conninfo import conninfo_to_dict
from rich.progress import Progress

from syncpoint import (
    ConfigurationError,
    Coordinator,
    Status,
    TransactionAborted,
    TransactionError,
)
from syncpoint._operations.admin.backup import Backup
from syncpoint._operations.admin.resolve import ResolveRejected, parse_order, resolve
from syncpoint.coordinator.engine import work_report
from syncpoint.coordinator.participant import ask_last_resource
from syncpoint.coordinator.runtime import failpoint
from syncpoint.participants.postgres.sql.unpreparable import SEARCH
from syncpoint.postgres import PostgreSQL
from syncpoint.testing import crash_at, lose_response
from tests.support.coordinator.slow_transactions import slow_transactions
from tests.support.participants.postgres.bank import TAKE
from tests.support.participants.postgres.branches import BALANCE
from tests.support.participants.postgres.durable_bank import QUICK
from tests.support.participants.postgres.private_server import PrivateServer
from tests.support.servers.pgbouncer import Pgbouncer
from tests.support.servers.postgres import (
    clean_database,
    gids,
    query,
    set_synchronous_standby,
)
from tests.support.servers.replicas import STANDBY, Standby
from tests.support.waiting import PATIENCE, until

NOTIFY = "NOTIFY jobs"
XID = "SELECT pg_current_xact_id()::text::bigint"
BLOCK_COMMIT = "DECLARE held CURSOR WITH HOLD FOR SELECT pg_advisory_xact_lock(7)"
BLOCKED = "SELECT 1 FROM pg_stat_activity WHERE wait_event = 'advisory'"


class Shop:
    """A process with one database. `id` is that of its latest transaction."""

    def __init__(self, database: str, log: Path | str, **options) -> None:
        self.accounts = PostgreSQL("accounts", database, **options)
        url = log if isinstance(log, str) else f"sqlite:///{log}/log.db"
        self.coordinator = Coordinator(
            url, cluster="shop", participants=[self.accounts], settings=QUICK
        )

    async def run(self, *statements: str) -> None:
        async with self.coordinator.transaction() as transaction:
            self.id = transaction.id_in_logs
            connection = await self.accounts.connection()
            for statement in statements:
                await connection.execute(statement)

    async def crash(self, point: str) -> None:
        await self.coordinator.open()
        async with crash_at(self.coordinator, point):
            await self.run(TAKE, NOTIFY)

    async def was_delegated(self) -> bool:
        record = (await self.coordinator._require_engine().log.read(self.id)).record
        return record.decision.last_resource is not None

    async def recover(self) -> Status:
        """Open, try to abort the latest transaction, and return its final status."""
        async with self.coordinator:
            while (status := await self.coordinator.abort(self.id)) is Status.UNDECIDED:
                await self.coordinator.recover()
            return status


@pytest.fixture(autouse=True)
def slow() -> Iterator[None]:
    with slow_transactions():
        yield


@pytest.fixture
def shop(database: str, tmp_path: Path) -> Shop:
    return Shop(database, tmp_path)


@pytest.fixture(scope="module")
def server() -> Iterator[PrivateServer]:
    with PrivateServer() as server:
        yield server


@pytest.mark.parametrize("level", ["READ COMMITTED", "SERIALIZABLE"])
@pytest.mark.parametrize("has_log", [False, True])
@pytest.mark.parametrize("fixture", ["database", "stock_database"])
async def test_slow_notify_commits(request, tmp_path, fixture, has_log, level) -> None:
    database = request.getfixturevalue(fixture)
    shop = Shop(database, database if has_log else tmp_path)
    async with shop.coordinator:
        await shop.run(f"SET TRANSACTION ISOLATION LEVEL {level}", TAKE, NOTIFY)
    assert query(database, BALANCE) == [(99,)]


@pytest.mark.parametrize(("size", "statement"), [("5", NOTIFY), ("1", NOTIFY), ("1", "SELECT 1")])
async def test_slow_commit_behind_pgbouncer(database, tmp_path, size, statement) -> None:
    pooler = Pgbouncer([database], {"pool_mode": "transaction", "default_pool_size": size})
    try:
        shop = Shop(pooler.start().urls[0], tmp_path)
        async with shop.coordinator:
            await shop.run(TAKE, statement)
    finally:
        pooler.close()
    assert query(database, BALANCE) == [(99,)]


SCHEMA = """
CREATE TABLE job (n int); CREATE TABLE mail (n int); CREATE TABLE audited (notify text);
CREATE FUNCTION wake() RETURNS void LANGUAGE sql AS $$ SELECT pg_notify('jobs', '') $$;
CREATE FUNCTION on_job() RETURNS trigger LANGUAGE plpgsql AS 'BEGIN NOTIFY jobs; RETURN NULL; END';
CREATE FUNCTION on_mail() RETURNS trigger LANGUAGE plpgsql
    AS 'BEGIN PERFORM public.wake(); RETURN NULL; END';
CREATE FUNCTION audit() RETURNS trigger LANGUAGE plpgsql
    AS 'BEGIN PERFORM pg_advisory_xact_lock_shared(36), NEW.notify; RETURN NULL; END';
CREATE TRIGGER on_job AFTER INSERT ON job EXECUTE FUNCTION on_job();
CREATE CONSTRAINT TRIGGER on_mail AFTER INSERT ON mail INITIALLY DEFERRED
    FOR EACH ROW EXECUTE FUNCTION on_mail();
CREATE TRIGGER audit AFTER INSERT ON audited FOR EACH ROW EXECUTE FUNCTION audit();
CREATE TABLE cache (n int); CREATE TABLE event (n int) PARTITION BY LIST (n);
CREATE TABLE other_event PARTITION OF event DEFAULT;
CREATE TRIGGER on_clear AFTER TRUNCATE ON cache EXECUTE FUNCTION on_job();
CREATE TRIGGER on_event AFTER INSERT ON event FOR EACH ROW EXECUTE FUNCTION on_job();
CREATE TRIGGER on_direct_delete AFTER DELETE ON other_event EXECUTE FUNCTION on_job();
CREATE TABLE stock (n int, price int); INSERT INTO stock VALUES (1, 1);
CREATE TRIGGER on_large AFTER INSERT ON stock FOR EACH ROW WHEN (NEW.n > 9)
    EXECUTE FUNCTION on_job();
CREATE TRIGGER on_price AFTER UPDATE OF price ON stock FOR EACH ROW EXECUTE FUNCTION on_job();
CREATE TABLE queue (n int);
CREATE FUNCTION on_queue() RETURNS trigger LANGUAGE plpgsql
    AS $$ BEGIN IF TG_OP = 'INSERT' THEN PERFORM pg_notify('jobs', ''); END IF; RETURN NULL; END $$;
CREATE TRIGGER on_queue AFTER INSERT OR UPDATE ON queue EXECUTE FUNCTION on_queue();
CREATE TABLE task (n int); INSERT INTO task VALUES (1); INSERT INTO event VALUES (2), (2);
CREATE TRIGGER on_task BEFORE INSERT ON task EXECUTE FUNCTION on_job();
CREATE FUNCTION alert(int) RETURNS void LANGUAGE sql AS 'NOTIFY jobs';
CREATE FUNCTION alert(text) RETURNS void LANGUAGE sql AS 'SELECT';
CREATE EXTENSION file_fdw; CREATE SERVER files FOREIGN DATA WRAPPER file_fdw;
CREATE FOREIGN TABLE import (n text) SERVER files OPTIONS (filename 'PG_VERSION');
CREATE EXTENSION postgres_fdw; CREATE SERVER remote FOREIGN DATA WRAPPER postgres_fdw
    OPTIONS (host '{host}', port '{port}', dbname '{dbname}');
CREATE USER MAPPING FOR PUBLIC SERVER remote OPTIONS (user '{user}', password '{password}');
CREATE FOREIGN TABLE remote_job (n int) SERVER remote OPTIONS (table_name 'job');
CREATE TABLE history (n int) PARTITION BY LIST (n);
CREATE TABLE recent PARTITION OF history DEFAULT;
CREATE FOREIGN TABLE archive PARTITION OF history FOR VALUES IN (1)
    SERVER remote OPTIONS (table_name 'job');
CREATE ROLE clerk; REVOKE SELECT ON pg_proc FROM PUBLIC
"""
PREPARABLE = [
    "SELECT * FROM job",
    "SELECT * FROM import",
    "UPDATE mail SET n = 2",
    "UPDATE event SET n = 2",
    "INSERT INTO cache VALUES (1)",
    "TRUNCATE job",
    "INSERT INTO mail SELECT 1 WHERE false",
    "INSERT INTO audited (notify) VALUES ('; NOTIFY jobs')",
    "INSERT INTO audited (notify) VALUES ('Try pg_notify(channel, text)')",
    "SELECT 1 -- instead of pg_notify('jobs', '')",
    "DO $$ BEGIN RAISE DEBUG 'pg_notify()'; END $$",
    "CREATE TABLE draft (n int); DROP TABLE draft",
    "SET LOCAL ROLE clerk",
    "INSERT INTO stock VALUES (1, 1)",
    "UPDATE stock SET n = 2",
    "UPDATE task SET n = 2",
    "DELETE FROM event WHERE n = 2",
    "LOCK TABLE cache",
    "SET LOCAL session_replication_role = replica; INSERT INTO job VALUES (1)",
    "UNLISTEN jobs",
    "SELECT * FROM history WHERE n = pg_backend_pid() + 1",
    "SAVEPOINT a; INSERT INTO task VALUES (1); ROLLBACK TO a; UPDATE task SET n = 2",
    "SELECT pg_notify('jobs', '') FROM task WHERE n < 0",
    "SELECT CASE WHEN false THEN pg_notify('jobs', '') END",
    "DELETE FROM task WHERE n < 0 RETURNING pg_notify('jobs', '')",
    "DO $$ BEGIN IF false THEN NOTIFY jobs; END IF; END $$",
]
UNPREPARABLE = [
    "/* wake */ notify jobs",
    "SELECT pg_catalog.pg_notify('jobs', '')",
    "SELECT pg_export_snapshot()",
    "DO $$ BEGIN PERFORM pg_notify('jobs', ''); END $$",
    "SELECT pg_notify('jobs', (SELECT count(*) FROM job WHERE n > 0)::text) AS pg_notify_1",
    "LISTEN jobs",
    "DO $$ BEGIN NOTIFY jobs; END $$",
    "INSERT INTO job VALUES (1)",
    "INSERT INTO mail VALUES (1)",
    "INSERT INTO event VALUES (1)",
    "INSERT INTO other_event VALUES (1)",
    "INSERT INTO task VALUES (1)",
    "CREATE TEMPORARY TABLE draft (n int)",
    "CREATE TEMPORARY TABLE draft (n int); DROP TABLE draft",
    "DECLARE held CURSOR WITH HOLD FOR SELECT 1",
    "SELECT * FROM remote_job",
]
UNRECOGNIZED = [
    "SELECT wake()",
    "SELECT pg_advisory_lock(8), pg_advisory_xact_lock(8)",
    "INSERT INTO stock VALUES (10, 1)",  # a trigger with WHEN, as in Procrastinate
    "INSERT INTO queue VALUES (1)",  # a trigger function with IF, as in PGQueuer
    "UPDATE stock SET price = 2",
    "INSERT INTO cache VALUES (1) RETURNING pg_notify('jobs', '')",
    "DO $$ BEGIN IF true THEN NOTIFY jobs; END IF; END $$",
    "INSERT INTO event VALUES (1); TRUNCATE event",
    "TRUNCATE cache",
]


@pytest.fixture(scope="module")
def queue_schema() -> Iterator[str]:
    with PrivateServer() as server:
        database = clean_database(server)
        query(database, SCHEMA.format(**conninfo_to_dict(database)))
        yield database


@pytest.fixture
def queue_database(queue_schema: str) -> str:
    query(queue_schema, "UPDATE account SET balance = 100")
    return queue_schema


@pytest.mark.parametrize("statement", PREPARABLE + UNPREPARABLE)
async def test_only_unpreparable_work_is_delegated(queue_database, tmp_path, statement) -> None:
    shop = Shop(queue_database, tmp_path)
    async with shop.coordinator:
        for _ in range(2):  # the second time, the session knows the text
            await shop.run(TAKE, statement)
            assert await shop.was_delegated() is (statement in UNPREPARABLE)
        await shop.run(TAKE)
        assert not await shop.was_delegated()


SILENT_TRIGGERS = [
    "-- Don't notify anyone; wake() isn't needed.",
    "/* off /* nested */ NOTIFY jobs; PERFORM pg_notify('jobs', ''); */",
    "RAISE DEBUG 'Notify Zoë, or call wake()'; EXECUTE 'SELECT 1';",
    "PERFORM $text$Notify admin, now$text$;",
    "EXECUTE format('SELECT %L', 'Notify admin');",
    "UPDATE audited SET notify =NULL;",
    "PERFORM CASE WHEN true THEN notify ELSE notify END, 1 FROM audited;",
    "IF false THEN NOTIFY jobs; END IF;",
    "IF true THEN NULL; ELSE NULL; PERFORM wake(); END IF;",
    "IF false THEN IF true THEN NULL; END IF; NOTIFY jobs; END IF;",
    "IF false THEN PERFORM CASE WHEN true THEN 1 END, NEW.end; NOTIFY jobs; END IF;",
    "IF false THEN BEGIN NULL; END; NOTIFY jobs; END IF;",
    "CASE TG_OP WHEN 'INSERT' THEN NULL; ELSE NULL; NOTIFY jobs; END CASE;",
    "FOR n IN 1..0 LOOP NULL; NOTIFY jobs; END LOOP;",
    "WHILE CASE WHEN true THEN false END LOOP NULL; NOTIFY jobs; END LOOP;",
    "IF true THEN RETURN NULL; END IF; NOTIFY jobs;",
    "<<early>> BEGIN EXIT early; NOTIFY jobs; END;",
    "BEGIN NULL; EXCEPTION WHEN OTHERS THEN NULL; NOTIFY jobs; END;",
    "BEGIN NULL; EXCEPTION WHEN OTHERS THEN BEGIN NOTIFY jobs; END; END;",
    "IF false THEN BEGIN NOTIFY jobs; END; END IF;",
    "IF false THEN PERFORM 1 AS end; NOTIFY jobs; END IF;",
    "PERFORM wake() WHERE false;",
    "PERFORM alert('text'::text);",
    "DECLARE notify int; BEGIN notify := 1; END;",
    "DECLARE n int; listen bool; BEGIN NULL; END;",
]
NOTIFYING_TRIGGERS = [
    "NOTIFY jobs, 'new';",
    "DECLARE BEGIN NOTIFY jobs; END;",
    "<<main>> BEGIN NOTIFY jobs; END;",
    "DECLARE n int; BEGIN NOTIFY jobs; END;",
    "IF TG_OP = 'DELETE' THEN NULL; ELSE NULL; END IF; PERFORM pg_notify('jobs', TG_OP);",
    "FOR n IN 1..2 LOOP NULL; END LOOP; BEGIN NOTIFY jobs; END;",
    "PERFORM pg_notify('jobs', CASE WHEN true THEN 'a' END);",
    "EXECUTE format('NOTIFY %I, %L', TG_TABLE_NAME, TG_OP);",
    "EXECUTE 'NOTIFY ' || quote_ident(TG_NAME);",
    "EXECUTE $sql$SELECT wake()$sql$;",
    r"RAISE DEBUG E'can\'t --'; PERFORM wake();",
    """PERFORM $text$--$text$ AS "it's"; PERFORM pg_notify('jobs', '');""",
]


@pytest.mark.parametrize("body", SILENT_TRIGGERS + NOTIFYING_TRIGGERS)
async def test_only_trigger_that_always_notifies_counts(queue_database, tmp_path, body):
    query(
        queue_database,
        f"""DROP TABLE IF EXISTS note; CREATE TABLE note (n int, "end" int);
        CREATE OR REPLACE FUNCTION on_note() RETURNS trigger LANGUAGE plpgsql AS $$ BEGIN
            {body}
            RETURN NULL;
        END $$;
        CREATE TRIGGER on_note AFTER INSERT ON note EXECUTE FUNCTION on_note()""",
    )
    shop = Shop(queue_database, tmp_path)
    async with shop.coordinator:
        await shop.run("INSERT INTO note VALUES (1)")
        assert await shop.was_delegated() is (body in NOTIFYING_TRIGGERS)


def test_search_reads_a_function_once_without_indexes(queue_database) -> None:
    def count_loops(plan) -> int:
        own = plan["Actual Loops"] if plan["Node Type"] in ("ProjectSet", "Function Scan") else 0
        return max([own, *map(count_loops, plan.get("Plans", []))])

    with psycopg.connect(queue_database) as connection:
        connection.execute("SET enable_indexscan = off; SET enable_bitmapscan = off; SET jit = off")
        connection.execute("INSERT INTO mail VALUES (1)")
        ((result,),) = connection.execute(b"EXPLAIN (ANALYZE, FORMAT JSON) " + SEARCH).fetchall()
        connection.rollback()
    assert count_loops(result[0]["Plan"]) < 10  # pg_proc has thousands of rows


async def test_earlier_inserts_are_not_taken_for_its_own(queue_database, tmp_path) -> None:
    shop = Shop(queue_database, tmp_path, pool_size=1)
    async with shop.coordinator:
        for _ in range(3):  # the server flushes its counts at most once a second
            await shop.run("INSERT INTO job VALUES (1)")
        await shop.run("UPDATE job SET n = 2")
        assert not await shop.was_delegated()


async def test_dropped_table_is_not_taken_for_a_temporary_one(queue_database, tmp_path) -> None:
    shop = Shop(queue_database, tmp_path, pool_size=1)
    async with shop.coordinator:
        await shop.run("CREATE TEMPORARY TABLE draft (n int) ON COMMIT DROP")
        await shop.run("CREATE TABLE draft (n int); DROP TABLE draft")
        assert not await shop.was_delegated()


@pytest.mark.parametrize("statement", UNRECOGNIZED)
async def test_unrecognized_work_needs_the_option(queue_database, tmp_path, statement) -> None:
    shop = Shop(queue_database, tmp_path)
    async with shop.coordinator:
        with pytest.raises(TransactionAborted, match="prepare_slow_transactions=False") as aborted:
            await shop.run(TAKE, statement)
        assert not aborted.value.retryable
        await shop.run(TAKE)
        assert not await shop.was_delegated()
    shop = Shop(queue_database, tmp_path, prepare_slow_transactions=False)
    async with shop.coordinator:
        await shop.run(TAKE, statement)
        assert await shop.was_delegated()


def test_option_must_be_a_boolean() -> None:
    with pytest.raises(ConfigurationError, match="must be True or False, not 'false'"):
        PostgreSQL("accounts", "postgresql://127.0.0.1/shop", prepare_slow_transactions="false")


async def test_other_role_still_commits_with_its_decision(database) -> None:
    shop = Shop(database, database)
    async with shop.coordinator:
        await shop.run(TAKE, NOTIFY, "SET LOCAL ROLE pg_monitor")
        assert not await shop.was_delegated()
    assert query(database, BALANCE) == [(99,)]


async def test_restricted_role_commits_with_a_synchronous_standby(tmp_path) -> None:
    with PrivateServer() as primary:
        database = clean_database(primary)
        query(database, f"CREATE ROLE teller LOGIN PASSWORD '{primary.password}'")
        query(database, "GRANT SELECT, UPDATE ON ALL TABLES IN SCHEMA public TO teller")
        shop = Shop(database.replace("//postgres:", "//teller:"), tmp_path)
        with Standby(primary):
            set_synchronous_standby(database, STANDBY)
            is_synchronous = "SELECT 1 FROM pg_stat_replication WHERE sync_state = 'sync'"
            await until(lambda: query(database, is_synchronous))
            await shop.crash("one-phase:after")
            assert await shop.recover() is Status.COMMITTED
            query(database, "REVOKE EXECUTE ON FUNCTION lo_create FROM PUBLIC")
            async with shop.coordinator:
                await shop.run(TAKE, NOTIFY)
        assert query(database, BALANCE) == [(98,)]


async def test_slow_notify_commits_under_lock(shop, database) -> None:
    async with shop.coordinator, shop.coordinator.lock("report"):
        await shop.run(TAKE, NOTIFY)
    assert query(database, BALANCE) == [(99,)]


async def test_listed_transaction_can_be_aborted(shop, database, tmp_path, monkeypatch) -> None:
    monkeypatch.setattr(work_report, "PUBLISH_AFTER_SECONDS", 0.0)
    async with shop.coordinator, Shop(database, tmp_path).coordinator as operator:

        async def list_ids() -> list[str]:
            members = await operator._require_engine().members.alive()
            return [each.transaction for member in members.values() for each in member.in_flight]

        with pytest.raises(TransactionAborted, match="abort was recorded first"):
            async with shop.coordinator.transaction():
                await (await shop.accounts.connection()).execute(f"{TAKE}; {NOTIFY}")
                await until(list_ids)
                assert await operator.abort((await list_ids())[0]) is Status.ABORTED
        assert query(database, f"{BALANCE} FOR UPDATE NOWAIT") == [(100,)]


@pytest.mark.parametrize("is_taken_over", [False, True])
async def test_running_commit_is_undecided(shop, database, tmp_path, is_taken_over) -> None:
    other = Shop(database, tmp_path)
    async with shop.coordinator, other.coordinator as operator:
        with psycopg.connect(database) as blocker, pytest.MonkeyPatch.context() as patch:
            patch.setattr(work_report, "PUBLISH_AFTER_SECONDS", 0.0)
            blocker.execute("SELECT pg_advisory_xact_lock(7)")
            running = asyncio.create_task(shop.run(TAKE, BLOCK_COMMIT))
            await until(lambda: query(database, BLOCKED))
            for _ in range(3):
                await operator.recover()
                assert await operator.abort(shop.id) is Status.UNDECIDED
            if is_taken_over:
                record = (await operator._require_engine().log.read(shop.id)).record
                with pytest.raises(TransactionError, match="still in progress"):
                    await ask_last_resource(
                        other.accounts, record.decision.last_resource, commit=False
                    )
                await asyncio.wait([running])
        with suppress(TransactionAborted):
            await running
        found = await operator.status(shop.id), query(database, BALANCE)[0][0]
    assert found == ((Status.ABORTED, 100) if is_taken_over else (Status.COMMITTED, 99))
    assert bool(running.exception()) is is_taken_over


async def test_rejected_commit_is_recorded_as_aborted(shop) -> None:
    async with shop.coordinator:
        with pytest.raises(TransactionAborted, match="23505") as aborted:
            table = "CREATE TEMPORARY TABLE draft (n int UNIQUE INITIALLY DEFERRED)"
            await shop.run(table, "INSERT INTO draft VALUES (1), (1)")
        assert not aborted.value.retryable
        assert await shop.coordinator.status(shop.id) is Status.ABORTED


async def test_lost_response_is_looked_up(shop, database) -> None:
    async with shop.coordinator:
        with lose_response(shop.accounts, "commit_one_phase"):
            await shop.run(TAKE, NOTIFY)
        assert await shop.coordinator.status(shop.id) is Status.COMMITTED
    assert query(database, BALANCE) == [(99,)]


POINTS = [
    f"{effect}:{when}"
    for effect in ("prepare", "decide", "one-phase", "record-answer")
    for when in ("before", "after")
]


@pytest.mark.parametrize("point", POINTS)
async def test_recovery_agrees_with_database(shop, database, point) -> None:
    await shop.crash(point)
    has_committed = POINTS.index(point) >= POINTS.index("one-phase:after")
    assert await shop.recover() is (Status.COMMITTED if has_committed else Status.ABORTED)
    assert query(database, BALANCE) == [(100 - has_committed,)]
    assert not gids(database)


@pytest.mark.parametrize(
    ("point", "status"),
    [("one-phase:before", Status.ABORTED), ("one-phase:after", Status.COMMITTED)],
)
async def test_recovery_agrees_after_server_crash(server, tmp_path, point, status) -> None:
    database = clean_database(server.start())
    shop = Shop(database, tmp_path)
    await shop.coordinator.open()
    async with crash_at(shop.coordinator, point):
        crash_process = failpoint.handler

        def crash_both(reached: str) -> None:
            if reached == point:
                server.stop("immediate")
            crash_process(reached)

        failpoint.install(crash_both)
        # XID writes no WAL, so the crash could reassign its xid.
        await shop.run(XID if status is Status.ABORTED else TAKE, NOTIFY)
    server.start()
    for _ in range(5):
        query(database, XID)
    assert await shop.recover() is status


@pytest.mark.parametrize("has_crashed", [False, True])
@pytest.mark.usefixtures("no_periodic_sweeps")
async def test_unflushed_xid_is_trusted_until_a_crash(tmp_path, has_crashed) -> None:
    with PrivateServer() as server:
        database = clean_database(server)
        query(database, "ALTER FUNCTION lo_create RENAME TO unavailable")
        shop = Shop(database, tmp_path)
        await shop.crash("one-phase:after")
        if has_crashed:
            server.stop("immediate")
            server.start()
        async with shop.coordinator:
            await shop.coordinator.recover()
            status = await shop.coordinator.abort(shop.id)
        assert status is (Status.UNDECIDED if has_crashed else Status.COMMITTED)


@pytest.mark.parametrize(
    ("statement", "point", "status", "balance"),
    [
        ("SELECT 1", "decide:after", Status.COMMITTED, 99),
        (NOTIFY, "one-phase:before", Status.ABORTED, 100),
        (NOTIFY, "one-phase:after", Status.UNDECIDED, 99),
    ],
)
@pytest.mark.usefixtures("no_periodic_sweeps")
async def test_recovery_after_promotion(server, tmp_path, statement, point, status, balance):
    database = clean_database(server.start())
    shop = Shop(database, tmp_path)
    with Standby(server) as standby:
        await shop.coordinator.open()
        async with crash_at(shop.coordinator, point):
            await shop.run(TAKE, statement)
        await standby.catch_up()
        query(standby.url(), "SELECT pg_promote()")
        promoted = database.replace(f":{server.port}", f":{standby.port}")
        async with Shop(promoted, tmp_path).coordinator as coordinator:
            await coordinator.recover()
            assert await coordinator.abort(shop.id) is status
        assert query(promoted, f"{BALANCE} FOR UPDATE NOWAIT") == [(balance,)]


async def test_backup_waits_for_the_outcome(shop, tmp_path) -> None:
    def back_up(timeout: float) -> object:
        bar = Progress(disable=True)
        return Backup(shop.coordinator, "restore-point", tmp_path / "copy", (), timeout, bar).run()

    await shop.crash("one-phase:after")
    with pytest.raises(TransactionError, match="no consistent snapshot"):
        await asyncio.to_thread(back_up, 3)
    await shop.recover()
    assert await asyncio.to_thread(back_up, PATIENCE)


async def test_operator_records_only_an_unprovable_outcome(server, tmp_path) -> None:
    database = clean_database(server.start())
    shop = Shop(database, tmp_path)
    coordinator = shop.coordinator
    await shop.crash("one-phase:after")
    await coordinator.open(sweep=False)
    branch = (await coordinator._require_engine().log.read(shop.id)).record.decision.last_resource
    with pytest.raises(ResolveRejected, match="the database reports commit"):
        await resolve(coordinator, parse_order(shop.id, "rollback", branch.id, "guess", by="ann"))
    await coordinator.close()

    server.stop("immediate")
    server.start()
    query(database, "CHECKPOINT")  # now a restore would look the same
    async with coordinator:
        await coordinator.recover()
        assert await coordinator.abort(shop.id) is Status.UNDECIDED
        await resolve(coordinator, parse_order(shop.id, "commit", branch.id, "checked", by="ann"))
        assert await coordinator.status(shop.id) is Status.COMMITTED
