"""`syncpoint outbox` on real servers: output, effects and exit codes."""

from __future__ import annotations

import asyncio
import json
import re
import signal
import subprocess
import sys
from pathlib import Path

import psycopg
import pytest
from sqlalchemy.ext.asyncio import create_async_engine

from syncpoint import ConfigurationError, Coordinator
from syncpoint._operations.admin.check import run_checks
from syncpoint._operations.cli import main
from syncpoint.kafka import Kafka, Relay
from syncpoint.participants.kafka.embedded import Brokers
from syncpoint.postgres import PostgreSQL
from tests.support.coordinator.demo_databases import create_log
from tests.support.marks import long
from tests.support.participants.kafka.outbox import (
    TABLE,
    UNREACHABLE_BROKER,
    Shop,
    check_exactly_once,
    create_outbox_table,
    rows,
    slow_second_phase,
    until_published,
)
from tests.support.servers.daemon import listening
from tests.support.servers.postgres import query
from tests.support.waiting import until_blocking

SENT = [("key", 1), ("key", 2)]


def write_config(directory: Path, database: str, servers: str = UNREACHABLE_BROKER) -> Path:
    path = directory / "syncpoint.toml"
    path.write_text(
        f'cluster = "shop"\nlog = "sqlite:///{directory}/log.db"\n'
        f'[participants.ledger]\nkind = "postgresql"\nurl = "{database}"\n'
        f'[participants.events]\nkind = "kafka"\nbootstrap_servers = "{servers}"\n'
        'mode = "outbox"\noutbox = "ledger"\n'
    )
    return path


async def send(shop: Shop, topic: str) -> None:
    async with shop.coordinator:
        await shop.send(topic, SENT)


def outbox(config: Path, *arguments: str) -> int:
    return main(["outbox", *arguments, "--config", str(config)])


def test_outbox_create_is_idempotent_and_needs_no_broker(
    database: str, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    query(database, f"DROP TABLE IF EXISTS {TABLE}")
    config = write_config(tmp_path, database)
    assert outbox(config, "create", "events") == 0
    assert outbox(config, "create", "events") == 0
    created, again = capsys.readouterr().out.splitlines()
    assert created == f"Created or updated table {TABLE} in ledger."
    assert again == f"Already exists: table {TABLE} in ledger."
    asyncio.run(send(Shop(database), "t"))
    assert len(rows(database)) == len(SENT)
    assert not (tmp_path / "log.db").exists()


def test_outbox_create_prints_runnable_sql(
    database: str, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    query(database, f"DROP TABLE IF EXISTS {TABLE}")
    assert outbox(write_config(tmp_path, database), "create", "events", "--print") == 0
    printed = capsys.readouterr().out
    assert query(database, f"SELECT to_regclass('{TABLE}')") == [(None,)]
    with psycopg.connect(database, autocommit=True) as connection:
        connection.execute(printed.replace("the_role_of_your_services", "CURRENT_USER").encode())
    assert rows(database) == []


def test_outbox_status_counts_pending_rows_by_topic(
    database: str, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    config = write_config(tmp_path, create_outbox_table(database))
    assert outbox(config, "status", "events") == 0
    assert capsys.readouterr().out == "No rows are pending in the outbox of events.\n"
    query(
        database,
        f"INSERT INTO {TABLE} (participant, topic, created_at) VALUES ('events', 'b', now()), "
        "('events', 'a', now() - interval '1 hour'), ('events', 'b', now()), "
        "('others', 'c', now())",
    )
    assert outbox(config, "status", "events", "--json") == 0
    status = json.loads(capsys.readouterr().out)
    assert (status["rows"], 3600 <= status["oldest_seconds"] < 3700) == (3, True)
    assert [(row["topic"], row["rows"]) for row in status["topics"]] == [("a", 1), ("b", 2)]
    assert outbox(config, "status", "events") == 0
    output = capsys.readouterr().out
    assert re.search(r"a +1 +2 +36\d\d\.\d", output) and "3 rows; the oldest has waited" in output


async def test_server_has_30_seconds_to_count_the_backlog(database):
    query(
        database,
        f"DROP TABLE IF EXISTS {TABLE}; CREATE VIEW {TABLE} AS SELECT 'events' AS participant, "
        "current_setting('statement_timeout') AS topic, now() AS created_at, 1 AS id",
    )
    events = Kafka("events", UNREACHABLE_BROKER, outbox=PostgreSQL("ledger", database))
    try:
        assert [row.topic for row in await events._outbox.backlog()] == ["30s"]
    finally:
        query(database, f"DROP VIEW {TABLE}")


async def test_outbox_works_in_a_database_that_lists_no_schema(database):
    class WithoutSchemas(PostgreSQL):
        def schemas(self):
            return []

    query(database, f"DROP TABLE IF EXISTS {TABLE}")
    events = Kafka("events", UNREACHABLE_BROKER, outbox=WithoutSchemas("ledger", database))
    assert events._outbox.schemas() == []
    assert await events._outbox.create()
    query(database, f"INSERT INTO {TABLE} (participant, topic) VALUES ('events', 'a')")
    assert [(row.topic, row.rows) for row in await events._outbox.backlog()] == [("a", 1)]


def test_outbox_status_names_malformed_row_and_fix(database, tmp_path, capsys):
    config = write_config(tmp_path, create_outbox_table(database))
    query(
        database,
        f"INSERT INTO {TABLE} (participant, topic, header_keys, created_at) VALUES "
        "('events', 'a', NULL, 'infinity'), ('events', 'b', '{source}', '-infinity')",
    )
    assert outbox(config, "status", "events", "--json") == 0
    healthy, blocked = json.loads(capsys.readouterr().out)["topics"]
    assert "problem" not in healthy
    assert "each key needs one value" in blocked["problem"]
    assert outbox(config, "status", "events") == 0
    assert capsys.readouterr().out.splitlines()[-1] == (
        f"Row 2 cannot be published, and blocks topic b: {blocked['problem']}. "
        f"Fix: update or delete that row of {TABLE}."
    )


async def test_outbox_status_names_awaited_commit(database, second_database, tmp_path, capsys):
    config = write_config(tmp_path, create_outbox_table(database))
    log = f"sqlite:///{tmp_path}/log.db"
    async with slow_second_phase(database, second_database, UNREACHABLE_BROKER, log, "a") as id:
        query(database, f"INSERT INTO {TABLE} (participant, topic) VALUES ('events', 'b')")
        assert await asyncio.to_thread(outbox, config, "status", "events", "--json") == 0
    waiting, unrelated = json.loads(capsys.readouterr().out)["topics"]
    assert waiting["waits_for"].startswith(f"transaction {id} to commit in accounts")
    assert "waits_for" not in unrelated


async def test_due_work_names_awaited_commit(database, second_database, tmp_path, capsys):
    config = write_config(tmp_path, create_outbox_table(database))
    log = f"sqlite:///{tmp_path}/log.db"
    async with slow_second_phase(database, second_database, UNREACHABLE_BROKER, log, "a") as id:
        await asyncio.to_thread(main, ["due", "--config", str(config)])
    assert f"row waits for transaction {id} to commit in accounts" in capsys.readouterr().out
    await asyncio.to_thread(main, ["due", "--config", str(config)])
    output = capsys.readouterr().out
    assert "1 outbox row" in output and "waits for" not in output


def test_due_work_names_earlier_writer(database, tmp_path, capsys):
    config = write_config(tmp_path, create_outbox_table(database))
    create_log(config)
    insert = f"INSERT INTO {TABLE} (participant, topic, ordered) VALUES ('events', 'a', true)"
    query(database, f"BEGIN; {insert}; PREPARE TRANSACTION 'slow'")
    query(database, insert)
    main(["due", "--config", str(config)])
    assert "waits for the earlier transaction 'slow' to end in ledger" in capsys.readouterr().out


def test_outbox_status_names_earlier_writer_without_log(database, tmp_path, capsys):
    config = write_config(tmp_path, create_outbox_table(database))
    (tmp_path / "log.db").write_text("not a database")
    insert = f"INSERT INTO {TABLE} (participant, topic, ordered) VALUES ('events', 'a', true)"
    query(database, f"BEGIN; {insert}; PREPARE TRANSACTION 'slow'")
    query(database, insert)
    assert outbox(config, "status", "events") == 0
    output = capsys.readouterr()
    assert "Topic a waits for the earlier transaction 'slow' to end in ledger." in output.out
    assert "cannot tell" in output.err


@pytest.mark.parametrize(
    ("arguments", "said"),
    [
        (("create", "event"), "there is no participant 'event': there are ledger, events"),
        (("status", "ledger"), "participant 'ledger' has no outbox"),
        (("status", "events"), "there is no table syncpoint_outbox in ledger. Fix: create it with"),
    ],
)
def test_outbox_command_errors_are_one_line(
    arguments: tuple[str, ...],
    said: str,
    database: str,
    tmp_path: Path,
    capsys: pytest.CaptureFixture[str],
) -> None:
    query(database, f"DROP TABLE IF EXISTS {TABLE}")
    assert outbox(write_config(tmp_path, database), *arguments) == 2
    output, errors = capsys.readouterr()
    assert output == "" and said in errors and errors.count("\n") == 1


def test_outbox_relay_once_names_unpublished_row(
    database: str, broker: Brokers, topic: str, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    config = write_config(tmp_path, create_outbox_table(database), broker.bootstrap_servers)
    query(
        database,
        f"INSERT INTO {TABLE} (participant, topic, value) VALUES ('events', '{topic}', '1'), "
        f"('events', '{topic}-missing', '2'), ('events', '{topic}', '3')",
    )
    assert outbox(config, "relay", "events", "--once") == 3
    output, errors = capsys.readouterr()
    assert output == "Published 2 rows.\n"
    assert "row 2 and the later rows of its topic were not published" in errors
    assert "UNKNOWN_TOPIC_OR_PARTITION" in errors
    query(database, f"DELETE FROM {TABLE}")
    assert outbox(config, "relay", "events", "--once") == 0
    assert capsys.readouterr().out == "Published 0 rows.\n"


def wait_for_next_probe(database: str) -> None:
    """Wait until a relay probes the outbox again, which it does only between rounds."""
    ((now,),) = query(database, "SELECT now()::text")
    probes = (
        "SELECT pid FROM pg_stat_activity WHERE datname = current_database() "
        f"AND pid <> pg_backend_pid() AND query_start > '{now}' AND query ~ 'HAVING NOT EXISTS'"
    )
    until_blocking(lambda: query(database, probes))


@pytest.mark.parametrize("number", [signal.SIGTERM, long(signal.SIGINT)])
def test_outbox_relay_runs_until_signal(
    number: signal.Signals, database: str, broker: Brokers, topic: str, tmp_path: Path
) -> None:
    config = write_config(tmp_path, create_outbox_table(database), broker.bootstrap_servers)
    process = subprocess.Popen(
        [sys.executable, "-m", "syncpoint", "outbox", "relay", "events", "--config", str(config)],
        stdout=subprocess.PIPE, stderr=subprocess.PIPE, text=True,
    )  # fmt: skip
    try:
        assert process.stderr is not None
        assert process.stderr.readline() == "syncpoint: relay of events is open\n"
        asyncio.run(send(Shop(database), topic))
        asyncio.run(until_published(database))
        wait_for_next_probe(database)  # a signal during the commit would leave the round uncounted
        process.send_signal(number)
        output, errors = process.communicate(timeout=60)
    finally:
        process.kill()
        process.communicate()
    assert (process.returncode, output, errors) == (0, "Published 2 rows.\n", "")
    asyncio.run(check_exactly_once(broker.bootstrap_servers, topic, SENT))


RELAY_APP = """
from datetime import datetime
from syncpoint import Coordinator, Sagas

coordinator = Coordinator.from_config("syncpoint.toml")
sagas = Sagas(coordinator, service="shop")

@sagas.saga(cron="0 3 29 2 *")
async def close_books(due: datetime) -> None:
    pass
"""


def test_outbox_relay_leaves_sagas_to_workers(
    database: str, broker: Brokers, topic: str, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    config = write_config(tmp_path, create_outbox_table(database), broker.bootstrap_servers)
    config.write_text(f"{config.read_text()}\n[settings]\noverdue_after = 1\n")
    (tmp_path / "shop.py").write_text(RELAY_APP)
    relay = ["-m", "syncpoint", "outbox", "relay", "events", "--app", "shop:coordinator"]
    with subprocess.Popen(
        [sys.executable, *relay], cwd=tmp_path, stderr=subprocess.PIPE, text=True
    ) as process:
        try:
            assert process.stderr is not None
            assert process.stderr.readline() == "syncpoint: relay of events is open\n"
            asyncio.run(send(Shop(database), topic))
            asyncio.run(until_published(database))
            assert not has_schedule(config, capsys)
            assert main(["sagas", "start", "close_books", "--config", str(config)]) == 0
            assert any("sagas of close_books are due (1)" in line for line in process.stderr)
        finally:
            process.terminate()


def has_schedule(config: Path, capsys: pytest.CaptureFixture[str]) -> bool:
    """Return whether a process that runs the sagas has declared their schedule."""
    assert main(["schedules", "list", "--config", str(config)]) == 0
    return "close_books" in capsys.readouterr().out


def test_outbox_relay_serves_metrics_and_health_checks(
    database: str, broker: Brokers, topic: str, tmp_path: Path
) -> None:
    config = write_config(tmp_path, create_outbox_table(database), broker.bootstrap_servers)
    committed = re.compile(r'syncpoint_transactions_total{outcome="committed"} [1-9]')
    with listening("outbox", "relay", "events", "--config", str(config)) as client:
        asyncio.run(send(Shop(database), topic))
        until_blocking(lambda: committed.search(client.get("/metrics").text))


@pytest.fixture
def tenant(database: str):
    """The URL of a tenant whose schema has a copy of the outbox table."""
    create_outbox_table(database)
    query(database, 'CREATE SCHEMA "birch 5%"')
    url = f"{database}?options=-csearch_path%3D%22birch%5C%205%25%22"
    yield create_outbox_table(url)
    query(database, 'DROP SCHEMA "birch 5%" CASCADE')


def test_old_rows_in_a_tenants_outbox_are_named_until_its_relay_runs(
    database, tenant, broker, topic, tmp_path, capsys, caplog
):
    config = write_config(tmp_path, database, broker.bootstrap_servers)
    name = f'"birch 5%".{TABLE}'

    def count_reports():
        outputs = []
        for command in (
            ["outbox", "status", "events"],
            ["outbox", "status", "events", "--json"],
            ["check", "--all"],
            ["outbox", "relay", "events", "--once"],
        ):
            caplog.clear()
            assert main([*command, "--config", str(config)]) == 0
            outputs.append("".join(capsys.readouterr()).replace("\\", "") + caplog.text)
        return sum(name in output for output in outputs)

    asyncio.run(send(Shop(tenant), topic))
    query(tenant, f"UPDATE {TABLE} SET created_at = now() + interval '1 hour'")
    assert count_reports() == 0
    query(tenant, f"UPDATE {TABLE} SET created_at = now() - interval '1 hour'")
    assert count_reports() == 4

    (tmp_path / "tenant").mkdir()
    tenant_config = write_config(tmp_path / "tenant", tenant, broker.bootstrap_servers)
    assert outbox(tenant_config, "relay", "events", "--once") == 0
    assert "Published 2 rows" in capsys.readouterr().out
    assert count_reports() == 0


def test_locked_outbox_of_a_tenant_blocks_neither_status_nor_relay(
    database, tenant, broker, topic, tmp_path, capsys
):
    config = write_config(tmp_path, database, broker.bootstrap_servers)
    for url in (database, tenant):
        asyncio.run(send(Shop(url), topic))
    query(tenant, f"UPDATE {TABLE} SET created_at = now() - interval '1 hour'")
    with psycopg.connect(tenant) as migration:
        migration.execute(f"CREATE SCHEMA alder CREATE TABLE {TABLE} (id int)")
        migration.commit()
        migration.execute(f"LOCK alder.{TABLE}")
        assert outbox(config, "status", "events") == 0
        assert "birch" in capsys.readouterr().out
        assert outbox(config, "relay", "events", "--once") == 0
        assert "Published 2 rows" in capsys.readouterr().out
        migration.execute("DROP SCHEMA alder CASCADE")


async def test_missing_outbox_table_names_the_search_path(database):
    shop = Shop(create_outbox_table(database))
    with pytest.raises(ConfigurationError, match="schema on the transaction's search_path"):
        async with shop.coordinator, shop.coordinator.transaction():
            await (await shop.ledger.connection()).execute("SET LOCAL search_path = birch")
            await shop.events.send("orders", b"chair")


async def test_relay_and_check_give_no_advice_about_an_asyncpg_engine(
    database, broker, topic, caplog
):
    engine = create_async_engine(create_outbox_table(database).replace("://", "+asyncpg://"))
    ledger = PostgreSQL("ledger", engine, auto_enlist="strict")
    events = Kafka("events", broker.bootstrap_servers, mode="outbox", outbox=ledger)
    coordinator = Coordinator("memory:", cluster="shop", participants=[ledger, events])
    await run_checks(coordinator)
    async with coordinator:
        async with coordinator.transaction():
            await events.send(topic, b"chair")
        assert await Relay(coordinator, events).once() == 1
        assert "Use session()" not in caplog.text
        async with coordinator.transaction():
            await ledger.connection()
        assert "Use session()" in caplog.text
    await engine.dispose()


def test_check_reports_internal_topics_that_one_broker_cannot_create(
    database, new_brokers, tmp_path, capsys
):
    names = "transaction.state.log.replication.factor", "offsets.topic.replication.factor"
    brokers = new_brokers(1, dict.fromkeys(names, "3"))
    config = write_config(tmp_path, create_outbox_table(database), brokers.bootstrap_servers)
    assert main(["check", "--config", str(config)]) == 2
    output = capsys.readouterr().out
    assert all(name in output for name in names)
    assert "Warning: events: __consumer_offsets cannot be created" in output
