"""`syncpoint consumers` on real servers: output, effects, exit codes and the audit log."""

from __future__ import annotations

import asyncio
import json
import math
import re
import shlex
import threading

import pytest
from aiokafka import AIOKafkaConsumer, AIOKafkaProducer, TopicPartition
from sqlalchemy import create_engine, text
from sqlalchemy.ext.asyncio import create_async_engine
from sqlalchemy.pool import NullPool

from syncpoint import Sagas
from syncpoint._operations.cli.confirmation import confirm
from syncpoint.kafka import Kafka, PositionLost
from syncpoint.participants.kafka.client.requests import KafkaRequest
from syncpoint.participants.kafka.client.schemas import INT16, INT32, TEXT, define_message
from syncpoint.participants.kafka.consumer.dead_letters import PAGE_ROWS
from syncpoint.participants.kafka.consumer.offsets import CopyMark, Position, commit_copies
from syncpoint.participants.kafka.producer.offsets import GroupMembership
from syncpoint.postgres import PostgreSQL
from tests.integration.kafka.consuming.consumer_commands import (
    ConsumerCommands,
    add_dead_letters,
    declare,
    read_dead_letters,
)
from tests.repository.docs.pages import DOCS
from tests.support.marks import long, long_except
from tests.support.participants.kafka.consuming import ConsumingService
from tests.support.participants.kafka.outbox import UNREACHABLE_BROKER
from tests.support.waiting import PATIENCE, until

DELETE_GROUPS = define_message(
    42,
    2,
    {"groups": [TEXT]},
    {"throttle_time_ms": INT32, "results": [{"group_id": TEXT, "error_code": INT16}]},
)


@pytest.fixture
def shell(orders, service, capsys, monkeypatch) -> ConsumerCommands:
    """Depends on `service`, which creates the decision log."""
    return ConsumerCommands(orders, capsys, monkeypatch)


async def reject(record):
    raise ValueError(f"cannot bill {record.value!r}")


async def consume(service, numbers):
    """Produce and handle the next numbers, and stop."""
    expected = [*service.orders.read_handled(), *numbers]
    await service.orders.produce(numbers)
    async with service.running():
        await service.orders.expect(expected)


async def test_commands_of_the_manual(orders, service, shell):
    await orders.produce([5, 6, 7])
    async with service.running(reject, attempts=1):
        await until(lambda: len(read_dead_letters(orders)) == 3)
    page = (DOCS / "operations/consumers.md").read_text().replace("billing", orders.group)
    for line in re.findall(r"^syncpoint (.*)", page, re.MULTILINE):
        assert await shell.run(*shlex.split(line, comments=True)) == 0, shell.errors
    assert orders.read_handled() == [6, 7]
    assert await shell.run("consumers", "list") == 0
    assert shell.output == (
        "No consumer group has started in mode outbox.\n"
        "For the groups of another service, add --app MODULE:COORDINATOR.\n"
    )
    outcomes = [entry for entry in await shell.read_audit() if entry["outcome"]]
    describe = f"{{}}: {orders.topic}/0 at offset {{}}".format
    assert [(entry["action"], entry["target"], entry["targets"]) for entry in outcomes] == [
        ("remove-consumer-group", orders.group, [f"{orders.topic}/0 at offset 3"]),
        ("retry-dead-letters", orders.group, [describe(2, 1), describe(3, 2)]),
        ("discard-dead-letters", orders.group, [describe(1, 0)]),
    ]


# Viewing.


async def test_list_and_show_name_lag_and_failing_record(orders, service, shell):
    await orders.produce([5, 6, 7])
    add_dead_letters(orders, [1, 2])
    async with service.running(reject, attempts=math.inf):
        await until(lambda: orders.query("SELECT 1 FROM syncpoint_position WHERE failure > ''"))
        assert await shell.run("consumers", "list") == 0
        assert re.search(rf"{orders.group} +events +3 .* 2 *\n", shell.output)
        assert "cannot bill" not in shell.output
        assert await shell.view("show") == 0
        assert f"{orders.topic}/0 at offset 0 fails with ValueError." in shell.output
        assert "Dead letters: 2" in shell.output and "\n    cannot bill b'5'\n" in shell.output
        assert await shell.view("show", "--json") == 0
        assert (shell.json["lag"], shell.json["partitions"][0]["failed_offset"]) == (3, 0)
        (failing,) = shell.json["partitions"]
        assert (failing["failure"], failing["failure_message"]) == (
            "ValueError",
            "cannot bill b'5'",
        )


async def test_dead_letter_is_shown_masked_and_escaped(orders, service, shell):
    async def leak(record):
        raise ValueError(f"{json.loads(record.value)['password']} is wrong\x1b[2J")

    value = '{"order": 7, "password": "h\u00fcnter-two"}'.encode()
    headers = [("api_key", b"key-123456"), ("note\x1b[2J", b"[red]a\nb"), ("empty", None)]
    async with AIOKafkaProducer(bootstrap_servers=orders.servers) as producer:
        await producer.send_and_wait(orders.topic, value, b"\xff\0", headers=headers)
    async with service.running(leak, attempts=1):
        await until(lambda: read_dead_letters(orders))
    assert await shell.view("dead-letters", 1) == 0
    lines = shell.output.splitlines()
    assert lines[1:7] == [
        r"Key: \xff\x00",
        'Value: {"order": 7, "password": "**********"}',
        "Header api_key: **********",
        r"Header note\x1b[2J: [red]a\nb",
        "Header empty is null",
        "Error: ValueError",
    ]
    assert lines[-1] == r"    ValueError: ********** is wrong\x1b[2J"
    assert await shell.view("dead-letters", 1, "--json") == 0
    assert shell.json["headers"][1:] == [["note\x1b[2J", "[red]a\nb"], ["empty", None]]
    assert "nter-two" not in shell.output and "key-123456" not in shell.output


async def test_dead_letters_are_listed_and_discarded_in_pages(orders, shell):
    ids = list(range(1, PAGE_ROWS + 3))
    add_dead_letters(orders, ids)
    assert await shell.view("dead-letters") == 0
    assert shell.output.count("KeyError") == 50 and "--after 50." in shell.output
    for more, expected in (([], ids), (["--after", 50, "--limit", 2], [51, 52])):
        assert await shell.view("dead-letters", "--json", *more) == 0
        assert [letter["id"] for letter in shell.json["dead_letters"]] == expected
    assert await shell.change("discard", "--all", "--json") == 0
    assert (shell.json["done"], read_dead_letters(orders)) == (len(ids), {})
    assert (await shell.read_audit())[0]["targets"][-2:] == ["1000", f"and {len(ids) - 1000} more"]


async def test_bad_arguments_change_nothing(orders, shell):
    add_dead_letters(orders, [1])
    for arguments, code, message in (
        ([], 2, "give their ids, or --all"),
        ([1, "--all"], 2, "give their ids, or --all"),
        ([2**63], 2, "Invalid value"),
        ([1, 9], 5, "has no dead letter 9"),
        ([1, "--participant", "shop"], 2, "name a Kafka participant in mode outbox"),
    ):
        assert await shell.change("discard", *arguments) == code
        assert message in shell.errors
    assert await shell.change("retry", 1, app=ConsumingService(orders)) == 2
    assert "needs the handler" in shell.errors
    assert await shell.view("dead-letters", 9) == 5
    for command in ("show", "dead-letters", "remove --reason why", "discard --all --reason why"):
        assert await shell.run("consumers", *command.split(), "o'neil%s{}\x1b") == 5
        assert r"o'neil%s{}\x1b" in shell.errors
    assert list(read_dead_letters(orders)) == [1]


@pytest.mark.long
async def test_group_in_two_outboxes_needs_its_participant(orders, shell):
    other = Kafka("audit", UNREACHABLE_BROKER, mode="outbox", outbox="shop")
    app = ConsumingService(orders, others=[other])
    add_dead_letters(orders, [1], "audit")
    assert await shell.view("dead-letters", 1, app=app) == 0
    add_dead_letters(orders, [2])
    assert await shell.change("discard", "--all", app=app) == 2
    assert "choose one with --participant" in shell.errors
    assert await shell.change("discard", "--all", "--participant", "audit", app=app) == 0
    assert list(read_dead_letters(orders)) == [2]


@pytest.mark.long
async def test_kafka_outage_prevents_only_lag_and_removal(orders, service, shell):
    await consume(service, [0])
    add_dead_letters(orders, [1])
    orders.servers = UNREACHABLE_BROKER
    assert await shell.view("show") == 1
    assert "the lag is unknown" in shell.output and "Dead letters: 1" in shell.output
    assert await shell.change("retry", 1) == 0
    assert await shell.change("remove") in (1, 2)
    assert (orders.read_handled(), orders.read_positions()) == ([0, 1], {0: 1})


# Retrying and discarding.


async def test_retry_gets_the_record_as_it_was_fetched(orders, service, shell):
    fetched, retried = [], []
    app = ConsumingService(orders)

    @declare(app)
    def remember(record):
        retried.append(record)

    async def remember_and_reject(record):
        fetched.append(record)
        raise ValueError("\0\ud800")

    every_byte = bytes(range(256))
    async with AIOKafkaProducer(bootstrap_servers=orders.servers) as producer:
        headers = [("a\0\u00e9", every_byte), ("twice", b""), ("twice", None)]
        await producer.send(orders.topic, every_byte, every_byte, headers=headers)
        await producer.send(orders.topic, None, b"a tombstone", headers=[("", None)])
        await producer.send(orders.topic, b"", timestamp_ms=0)
    async with service.running(remember_and_reject, attempts=1):
        await until(lambda: len(read_dead_letters(orders)) == 3)
    assert await shell.change("retry", "--all", app=app) == 0
    assert retried == fetched and read_dead_letters(orders) == {}


@pytest.mark.parametrize("driver", long_except(["asyncpg", "psycopg2"], "asyncpg"))
async def test_retry_commits_with_the_work_of_an_engine(orders, shell, driver):
    create = create_async_engine if driver == "asyncpg" else create_engine
    engine = create(orders.url.replace("://", f"+{driver}://"), poolclass=NullPool)
    app = ConsumingService(orders, PostgreSQL("shop", engine, auto_enlist="strict"))
    insert = text("INSERT INTO handled (number) VALUES (:number)")

    async def handle(record):
        async with engine.begin() as connection:
            await connection.execute(insert, {"number": record.value})

    def handle_blocking(record):
        with engine.begin() as connection:
            connection.execute(insert, {"number": record.value})

    declare(app, value_deserializer=int)(handle if driver == "asyncpg" else handle_blocking)
    add_dead_letters(orders, [1, 2, 3])
    assert await shell.change("retry", 3, 1, 1, app=app) == 0, shell.errors
    assert (orders.read_handled(), list(read_dead_letters(orders))) == ([1, 3], [2])


async def test_failed_retry_keeps_the_row_with_its_new_error(orders, shell):
    app = ConsumingService(orders)

    @declare(app)
    async def handle(record):
        await app.handle(record)
        if record.offset == 2:
            await reject(record)

    add_dead_letters(orders, [1, 2, 3])
    assert await shell.change("retry", "--all", "--json", app=app) == 3
    assert (shell.json["done"], shell.json["failed"]) == (2, 1)
    assert (orders.read_handled(), read_dead_letters(orders)) == ([1, 3], {2: "ValueError"})
    assert await shell.view("dead-letters", 2) == 0
    assert shell.output.endswith("ValueError: cannot bill b'2'\n")
    assert "cannot bill" not in str(await shell.read_audit())


@pytest.mark.parametrize("server", ["database", long("other")])
async def test_outage_stops_retry(orders, shell, server):
    app = ConsumingService(orders)

    @declare(app)
    async def handle(record):
        await app.handle(record)
        if record.offset == 2 and server == "database":
            connection = await app.database.connection()
            await connection.execute("SELECT pg_terminate_backend(pg_backend_pid())")
        elif record.offset == 2:
            raise RuntimeError("cannot bill") from ConnectionRefusedError()

    add_dead_letters(orders, [1, 2, 3])
    assert await shell.change("retry", "--all", app=app) == 1
    assert "handled 1 of 3" in shell.errors and "stopped at id 2" in shell.errors
    assert orders.read_handled() == [1]
    assert read_dead_letters(orders) == {2: "KeyError", 3: "KeyError"}
    outcome, _ = await shell.read_audit()
    assert outcome["targets"] == [f"1: {orders.topic}/0 at offset 1"]
    assert "cannot bill" not in outcome["outcome"]


@pytest.mark.parametrize(
    ("rival", "isolation"),
    [("retry", "READ COMMITTED"), ("discard", "READ COMMITTED"), long("retry", "SERIALIZABLE")],
)
async def test_simultaneous_commands_have_one_effect(orders, shell, rival, isolation):
    app = ConsumingService(orders)
    has_worked = threading.Event()
    may_commit = threading.Event()

    @declare(app, timeout=PATIENCE)
    def handle(record):
        app.database.blocking.connection().execute(f"SET TRANSACTION ISOLATION LEVEL {isolation}")
        app.handle_blocking(record)
        has_worked.set()
        may_commit.wait(PATIENCE)

    add_dead_letters(orders, [1])
    held = asyncio.create_task(shell.change("retry", 1, "--json", app=app))
    try:
        await until(has_worked.is_set)
        assert await shell.change(rival, 1) == 0
    finally:
        may_commit.set()
    assert await held == 0
    assert (shell.json["done"], shell.json["gone"]) == (0, 1)
    assert orders.read_handled() == ([1] if rival == "retry" else [])


async def test_retry_leaves_started_sagas_to_a_worker(orders, shell, caplog):
    app = ConsumingService(orders)
    sagas = Sagas(app.coordinator, service="shop")

    @sagas.saga
    async def ship(number: int) -> int:
        return number

    @declare(app)
    async def handle(record):
        await ship.with_id("ship-1").start(int(record.value))

    add_dead_letters(orders, [1])
    assert await shell.change("retry", 1, app=app) == 0, shell.errors
    assert "undeclared context variable" not in shell.errors + caplog.text
    assert await shell.run("sagas", "list", "--activity", "queued", "--json") == 0
    assert "ship-1" in shell.output


@pytest.mark.parametrize("verb", [long("retry"), "discard"])
async def test_change_applies_only_to_its_confirmed_preview(orders, shell, verb):
    def add_more_and_agree(question):
        assert question.startswith(f"{verb.capitalize()} 2 dead letters")
        add_dead_letters(orders, [1, 3, 5])
        return True

    add_dead_letters(orders, [2, 4])
    assert await shell.change(verb, "--all", "--dry-run") == 0
    assert shell.output.endswith(f"of group {orders.group}, from {orders.topic}, with KeyError.\n")
    assert await shell.read_audit() == []
    shell.answer_with(confirm)  # there is no terminal
    assert await shell.change(verb, "--all", "--json") == 2 and "add --yes" in shell.errors
    shell.answer_with(lambda question: False)
    assert await shell.change(verb, "--all") == 1
    shell.answer_with(add_more_and_agree)
    assert await shell.change(verb, "--all") == 0
    assert list(read_dead_letters(orders)) == [1, 3, 5]
    assert orders.read_handled() == ([2, 4] if verb == "retry" else [])


# Removing.


async def test_remove_refuses_members_and_dead_letters(orders, service, shell):
    await orders.produce([0])
    async with service.running():
        await orders.expect([0])
        assert await shell.change("remove") == 4
        assert "it has members on 127.0.0.1" in shell.errors
    add_dead_letters(orders, [1])
    assert await shell.change("remove") == 4
    assert "it has dead letters" in shell.errors
    assert orders.read_positions() == {0: 1}


@pytest.mark.long
async def test_remove_refuses_group_that_ran_since_the_preview(orders, service, shell):
    loop = asyncio.get_running_loop()

    def consume_and_agree(question):
        asyncio.run_coroutine_threadsafe(consume(service, [1]), loop).result()
        return True

    await consume(service, [0])
    shell.answer_with(consume_and_agree)
    assert await shell.change("remove") == 4
    assert "changed since the preview" in shell.errors
    assert orders.read_positions() == {0: 2}


async def test_removed_group_continues_exactly_despite_a_stale_copy(orders, service, shell):
    await consume(service, [0, 1, 2])
    cluster = await service.events._connect_cluster()
    stale = {TopicPartition(orders.topic, 0): Position(1, initial_partitions=1)}
    await commit_copies(cluster, GroupMembership(orders.group), stale, CopyMark.LIVE)
    assert await shell.change("remove") == 0
    assert orders.read_positions() == {}
    await consume(service, [3])


@pytest.mark.long
async def test_remove_keeps_an_offset_that_an_operator_has_set(orders, service, shell):
    await consume(service, [0, 1])
    partition = TopicPartition(orders.topic, 0)
    options = {"group_id": orders.group, "enable_auto_commit": False}
    async with AIOKafkaConsumer(bootstrap_servers=orders.servers, **options) as tool:
        tool.assign([partition])
        await tool.commit({partition: 1})
    assert await shell.change("remove") == 0
    async with service.running():
        await orders.expect([0, 1, 1])


@pytest.mark.long
async def test_removed_group_without_offsets_raises_position_lost(orders, service, shell):
    await consume(service, [0])
    cluster = await service.events._connect_cluster()
    request = KafkaRequest("DeleteGroups", DELETE_GROUPS, [orders.group])
    response = await cluster.request_group_coordinator(orders.group, request)
    assert response.results == [(orders.group, 0)]
    assert await shell.change("remove") == 0
    with pytest.raises(PositionLost, match="expired or was deleted"):
        await service.run_until_error()
    assert orders.read_handled() == [0]
