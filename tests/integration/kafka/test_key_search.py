"""The search for dead letters and outbox rows by key, in the command and the daemon."""

from __future__ import annotations

import json
import shlex
import subprocess
import sys
from urllib.parse import quote, urlsplit
from uuid import UUID

import psycopg
import pytest

from syncpoint import Coordinator
from syncpoint._operations.admin import record_search
from syncpoint._operations.admin.find import MAX_MATCHES, find
from syncpoint._operations.cli import main
from syncpoint._operations.server.access.tokens import Role
from syncpoint.coordinator.runtime.scheduling import now_ms
from syncpoint.participants.kafka.consumer import value_search
from syncpoint.participants.kafka.outbox.consumer_tables import CONSUMER_TABLES
from tests.support.closed_port import CLOSED_PORT
from tests.support.coordinator.demo_databases import create_log
from tests.support.participants.kafka.outbox import (
    TABLE,
    UNREACHABLE_BROKER,
    create_outbox_table,
    slow_second_phase,
)
from tests.support.proxy import Proxy
from tests.support.saga.many_sagas import StoredSaga
from tests.support.servers.daemon import daemon
from tests.support.servers.postgres import query
from tests.support.waiting import PATIENCE, until

ORDER = UUID("6f1c2a9e-0b7d-4c3a-9e55-1d2f3a4b5c6d")
INSERT_LETTER = """
INSERT INTO syncpoint_dead_letter
       (participant, group_id, topic, partition, record_offset, key, error_type, error)
VALUES (%s, %s, 'orders', 0, 7, %s, 'KeyError', 'the cause') RETURNING id"""
INSERT_ROW = f"""
INSERT INTO {TABLE} (participant, topic, key, created_at)
VALUES (%s, 'orders', %s, now() - interval '3 hours') RETURNING id"""
# The stored key, and the texts that find it and no other.
KEYS = {
    b"order-1": ["order-1", "  order-1\n", '"order-1"', "'order-1'", "\u201corder-1\u201d"],
    b"ORDER-2": ["ORDER-2", "order-2"],
    b"order-3": ["Order-3"],
    b'"order-4"': ["order-4", '"order-4"'],
    b" padded ": [" padded "],
    b"1042": ["1042"],
    b"100%_": ["100%_"],
    b"it's {0} \\ %s": ["it's {0} \\ %s"],
    b"nul\0": ["nul\0"],
    "M\xfcller \u6ce8\u6587".encode(): ["M\xfcller \u6ce8\u6587", "Mu\u0308ller \u6ce8\u6587"],
    json.dumps("Zo\xeb").encode(): ["Zo\xeb"],
    '"Bj\xf6rk"'.encode(): ["Bj\xf6rk"],
    b'{"order": 5}': ['{"order": 5}'],
    str(ORDER).encode(): [str(ORDER).upper(), ORDER.hex, f"{{{ORDER}}},"],
    str(UUID(int=10)).upper().encode(): [str(UUID(int=10))],
    UUID(int=11).hex.encode(): [str(UUID(int=11)).upper()],
    UUID(int=12).bytes: [str(UUID(int=12))],
}


@pytest.fixture(autouse=True)
def patient_search(monkeypatch):
    monkeypatch.setattr(record_search, "SEARCH_TIMEOUT", PATIENCE)


@pytest.fixture
def config(database, tmp_path):
    """A configuration whose tables and log exist."""
    query(create_outbox_table(database), CONSUMER_TABLES.create_sql)
    path = tmp_path / "syncpoint.toml"
    path.write_text(
        f'cluster = "shop"\nlog = "sqlite:///{tmp_path}/log.db"\n'
        f'[participants.ledger]\nkind = "postgresql"\nurl = "{database}"\n'
        f'[participants.events]\nkind = "kafka"\nbootstrap_servers = "{UNREACHABLE_BROKER}"\n'
        'outbox = "ledger"\n'
    )
    create_log(path)
    return path


@pytest.fixture
async def coordinator(config):
    async with Coordinator.from_config(config) as opened:
        yield opened


def add_letter(database, key, group="billing", participant="events") -> str:
    with psycopg.connect(database) as connection:
        (id,) = connection.execute(INSERT_LETTER, [participant, group, key]).fetchone()
    return f"{participant}/{group}/{id}"


def add_row(database, key, participant="events") -> str:
    with psycopg.connect(database) as connection:
        (id,) = connection.execute(INSERT_ROW, [participant, key]).fetchone()
    return f"{participant}/{id}"


async def test_key_is_found_as_typed_or_pasted(coordinator, database):
    add_letter(database, b"order-1", participant="other")
    add_row(database, b"order-1", participant="other")
    ids = {key: [add_letter(database, key), add_row(database, key)] for key in KEYS}
    for key, texts in KEYS.items():
        for text in texts:
            found = await find(coordinator, text, [])
            assert ([match.id for match in found.matches], found.incomplete) == (ids[key], []), text
    for text in ("order", "order-_", "order-%", "%", "100"):
        found = await record_search.find_records(coordinator, [text], text, with_data=True)
        assert found == ([], []), text


async def test_records_are_limited_and_precede_inexact_matches(coordinator, database):
    log = coordinator._require_engine().log
    for number in range(MAX_MATCHES + 1):
        await StoredSaga(f"order-1-{number}", now_ms() + number, "parked").write(log)
    count = record_search.MAX_RECORDS
    letters = [add_letter(database, b"order-1") for _ in range(count + 1)]
    rows = [add_row(database, b"order-1") for _ in range(count + 1)]
    found = await find(coordinator, "order-1", [])
    assert [match.id for match in found.matches[: 2 * count]] == letters[:0:-1] + rows[:count]
    assert (len(found.matches), found.matches[-1].kind, found.more) == (MAX_MATCHES, "saga", True)
    assert found.incomplete == [
        "Only the newest 10 dead letters of events with this key are listed.",
        "Only the oldest 10 outbox rows of events with this key are listed.",
    ]


def add_values(database, *values) -> list[str]:
    ids = [add_letter(database, None) for _ in values]
    with psycopg.connect(database) as connection:
        for id, value in zip(ids, values, strict=True):
            update = "UPDATE syncpoint_dead_letter SET value = %s WHERE id = %s"
            connection.execute(update, [value, int(id.rpartition("/")[2])])
    return ids


async def test_value_is_searched_as_it_is_shown(coordinator, database):
    secrets = {"name": "Zo\xeb", "password": "hunter2-hunter2", "note": "was hunter2-hunter2"}
    escaped, binary = add_values(database, json.dumps(secrets).encode(), b"\xff\0Lisbon 100%")
    expected = {"ZO\xcb": [escaped], "lisbon 100%": [binary], "hunter2": [], "was h": []}
    for text, ids in expected.items():
        found = await find(coordinator, text, [])
        assert ([match.id for match in found.matches], found.incomplete) == (ids, []), text


@pytest.mark.parametrize(
    ("bound", "limit"), [("MAX_SCANNED_LETTERS", 3), ("MAX_SCANNED_BYTES", 12)]
)
async def test_value_search_says_what_it_has_left_out(
    coordinator, database, monkeypatch, bound, limit
):
    monkeypatch.setattr(value_search, bound, limit)
    large = b"Lisbon" * value_search.MAX_RECORD_BYTES
    ids = add_values(database, b"Lisbon", b"Lisbon", large, b"Madrid")
    found = await find(coordinator, "Lisbon", [])
    assert ([match.id for match in found.matches], found.only_page) == ([ids[1]], "")
    assert found.incomplete == [
        "Dead letters of events that are too large to mask were not searched by value: 1.",
        "Only the newest 3 dead letters of events were searched by value.",
    ]


async def test_class_and_group_are_found_without_access_to_data(coordinator, database):
    (letter,) = add_values(database, b"Lisbon")
    error_type = "UniqueViolation (SQLSTATE 23505)"
    query(database, f"UPDATE syncpoint_dead_letter SET error_type = '{error_type}'")
    for text in ("uniqueviolation", "psycopg.errors.UniqueViolation", error_type, "events/billing"):
        found = await find(coordinator, text, [], searches_arguments=False)
        assert [match.id for match in found.matches] == [letter], text
    assert not (await find(coordinator, "Lisbon", [], searches_arguments=False)).matches


async def test_row_names_the_transaction_that_its_topic_waits_for(
    config, database, second_database
):
    query(database, f"INSERT INTO {TABLE} (participant, topic, key) VALUES ('events', 'a', 'x')")
    log = f"sqlite:///{config.parent}/log.db"
    async with slow_second_phase(
        database, second_database, UNREACHABLE_BROKER, log, "orders"
    ) as id:
        add_row(database, b"x")
        coordinator = Coordinator.from_config(config)
        await coordinator.open(sweep=False)
        try:
            unrelated, waiting = (await find(coordinator, "x", [])).matches
        finally:
            await coordinator.close()
    assert f"the topic waits for transaction {id} to commit in accounts" in waiting.summary
    assert waiting.page == f"/transactions/{id}"
    assert ("waits for" in unrelated.summary, unrelated.page) == (False, "/participants")


async def test_row_names_the_malformed_row_that_blocks_its_topic(coordinator, database):
    insert = f"INSERT INTO {TABLE} (participant, topic, partition) VALUES ('events', 'orders', -1)"
    ((malformed,),) = query(database, f"{insert} RETURNING id")
    add_row(database, b"order-1")
    found = await find(coordinator, "order-1", [])
    assert f"; row {malformed} blocks the topic: " in found.matches[0].summary
    assert found.only_page == ""


async def test_missing_tables_have_no_records(coordinator, database):
    row = add_row(database, b"order-1")
    for table, expected in (("syncpoint_dead_letter", [row]), (TABLE, [])):
        query(database, f"DROP TABLE {table}")
        found = await find(coordinator, "order-1", [])
        assert ([match.id for match in found.matches], found.incomplete) == (expected, [])


async def test_locked_table_is_a_gap_and_keeps_no_session_waiting(
    coordinator, database, monkeypatch
):
    monkeypatch.setattr(record_search, "SEARCH_TIMEOUT", 2.0)  # timing: the lock outlasts it
    monkeypatch.setattr("syncpoint.participants.postgres.diagnostics.check.INSPECTION_TIMEOUT", 1e5)
    waiting = (
        "SELECT FROM pg_locks WHERE relation = 'syncpoint_dead_letter'::regclass AND NOT granted"
    )
    with psycopg.connect(database) as migration:
        migration.execute("LOCK syncpoint_dead_letter")
        found = await find(coordinator, "order-1", [])
        gap = "The dead letters of events were not searched: ledger gave no result within 2 s."
        assert gap in found.incomplete
        await until(lambda: not query(database, waiting))


@pytest.mark.parametrize("fault", ["unreachable", "hung"])
async def test_failed_database_is_a_gap(config, database, fault, monkeypatch):
    monkeypatch.setattr(record_search, "SEARCH_TIMEOUT", 2.0)  # timing: no response follows
    async with Proxy(urlsplit(database).port) as proxy:
        config.write_text(config.read_text().replace(database, proxy.url(database)))
        async with Coordinator.from_config(config) as coordinator:
            await StoredSaga("order-1", now_ms(), "parked").write(coordinator._require_engine().log)
            if fault == "hung":
                proxy.black_hole()
            else:
                proxy.lead_to(CLOSED_PORT)
            found = await find(coordinator, "order-1", [])
            proxy.heal()
            proxy.cut()
    assert [match.kind for match in found.matches] == ["saga"]
    assert [gap.partition(":")[0] for gap in found.incomplete] == [
        "The saga outbox of ledger was not searched",
        "The dead letters of events were not searched",
        "The outbox rows of events were not searched",
    ]


def test_find_prints_commands_that_work(config, database, capsys):
    letter = add_letter(database, b"order-1", group="-it's/a group")
    row = add_row(database, b"order-1")
    assert main(["find", "order-1", "--config", str(config)]) == 0
    first, show, second, status = capsys.readouterr().out.splitlines()
    assert first == f"dead letter {letter}: topic orders, failed with KeyError (matched by key)"
    assert second.startswith(f"outbox row {row}: topic orders, not published for 3")
    for command, expected in ((show, "the cause"), (status, "1 row;")):
        assert main(shlex.split(command)[1:]) == 0
        assert expected in capsys.readouterr().out


def test_find_rejects_bytes_that_are_not_utf_8(config, capsys):
    assert main(["find", "order-\udcff", "--config", str(config)]) == 2
    assert "the search is not UTF-8" in capsys.readouterr().err


@pytest.mark.long
def test_find_works_without_aiokafka(config):
    config.write_text(config.read_text().partition("[participants.events]")[0])
    program = "import sys; sys.modules['aiokafka'] = None; import runpy; "
    program += "runpy.run_module('syncpoint', run_name='__main__')"
    command = [sys.executable, "-c", program, "find", "order-1", "--config", str(config)]
    finished = subprocess.run(command, capture_output=True, text=True, check=False)
    assert (finished.returncode, "nothing found" in finished.stderr) == (5, True), finished.stderr


def test_daemon_searches_keys_for_operators_only(config, database):
    letter = add_letter(database, b"order-1", group="a&b <i>").rpartition("/")[2]
    row = add_row(database, b"order-2")
    with daemon(config.parent) as running:
        running.wait_until_ready()
        operator = running.token("ada", Role.OPERATOR)

        def search(text, token):
            return running.get(f"/api/v1/search?q={quote(text)}", token).json()

        (match,) = running.wait_for(lambda: search("order-1", operator)["matches"])
        assert match["page"] == f"/consumers/dead-letter?name=events%2Fa%26b+%3Ci%3E&id={letter}"
        running.wait_for(lambda: f">{row}<" in running.get("/search?q=order-2", operator).text)
        for token in (running.reader, running.token("shop", Role.APP)):
            assert search("order-1", token)["matches"] == search("order-2", token)["matches"] == []
            page = running.get("/search?q=order-1", token).text
            assert "the keys of dead letters and outbox rows, needs the role operator" in page
