"""A retry leaves out a dead letter whose key has a later handled record, unless told otherwise."""

from __future__ import annotations

import asyncio
import threading
from contextlib import asynccontextmanager

import pytest
from aiokafka import AIOKafkaProducer, TopicPartition
from aiokafka.admin import AIOKafkaAdminClient, NewPartitions, RecordsToDelete

from syncpoint._operations.admin.consumer_actions import (
    AwaitRequestedRetry,
    open_dead_letters,
)
from syncpoint._operations.server.access.tokens import Role
from syncpoint.participants.kafka.consumer.partition_reader import PartitionReader
from syncpoint.participants.kafka.consumer.supersession import SupersessionSearch
from tests.integration.kafka.consuming.consumer_commands import (
    ConsumerCommands,
    declare,
    read_dead_letters,
)
from tests.integration.kafka.consuming.retry_steps import Polls, request, summarize, until_states
from tests.support.operations.server_app import ServerHarness
from tests.support.participants.kafka.consuming import ConsumedTopic, ConsumingService
from tests.support.participants.kafka.outbox import UNREACHABLE_BROKER
from tests.support.servers.kafka import new_topic, read_committed
from tests.support.waiting import PATIENCE, until

LONG = "Saint Petersburg"
"""A city that is too long for its column until `Customers.fix`."""
UPSERT = """
INSERT INTO customer VALUES (%s, %s) ON CONFLICT (id) DO UPDATE SET city = excluded.city"""
DELETE = "DELETE FROM customer WHERE id = %s"


class Customers:
    """A service that copies each key's latest city into a table."""

    def __init__(self, service: ConsumingService) -> None:
        self.service = service
        self.orders = service.orders
        self.end = 0
        self.orders.query("CREATE TABLE customer (id text PRIMARY KEY, city varchar(8))")
        self.letters = open_dead_letters(service.coordinator, service.events, self.orders.group)

    async def handle(self, record) -> None:
        await (await self.service.database.connection()).execute(*build_statement(record))

    async def send(self, *records: tuple[str | None, str | None]) -> None:
        async with AIOKafkaProducer(bootstrap_servers=self.orders.servers) as producer:
            for key, city in records:
                sent = await producer.send_and_wait(
                    self.orders.topic, city and city.encode(), key and key.encode(), partition=0
                )
                self.end = sent.offset + 1

    async def until_consumed(self) -> None:
        await until(lambda: self.orders.read_positions().get(0, 0) >= self.end)

    async def consume(self, *records, **options) -> None:
        await self.send(*records)
        async with self.service.running(self.handle, attempts=1, **options):
            await self.until_consumed()

    def fix(self) -> None:
        self.orders.query("ALTER TABLE customer ALTER city TYPE text")

    def read(self) -> dict[str, str]:
        return dict(self.orders.query("TABLE customer"))

    async def check(self) -> list[str]:
        """Return each dead letter's state, on which a continued and a new search must agree."""
        ids = list(read_dead_letters(self.orders))
        continued = await self.letters.supersession.check(ids)
        search = SupersessionSearch(self.service.events, self.orders.group)
        assert await search.preview(ids, PATIENCE) == continued
        return [continued[letter_id] for letter_id in ids]

    @asynccontextmanager
    async def administer(self):
        admin = AIOKafkaAdminClient(bootstrap_servers=self.orders.servers)
        await admin.start()
        try:
            yield admin
        finally:
            await admin.close()


def build_statement(record) -> tuple[str, list[str]]:
    key = (record.key or b"nobody").decode()
    return (DELETE, [key]) if record.value is None else (UPSERT, [key, record.value.decode()])


@pytest.fixture(autouse=True)
def polls(monkeypatch) -> Polls:
    monkeypatch.setattr(
        "syncpoint.participants.kafka.consumer.supersession.DISPLAY_SECONDS", PATIENCE
    )
    monkeypatch.setattr("syncpoint._operations.admin.consumer_actions.RESULT_PATIENCE", PATIENCE)
    monkeypatch.setattr("syncpoint._operations.admin.consumer_actions.OBSTACLE_PATIENCE", PATIENCE)
    for module in ("consumers", "dead_letters"):
        monkeypatch.setattr(f"syncpoint._operations.server.api.{module}.SEARCH_SECONDS", PATIENCE)
    return Polls(monkeypatch)


@pytest.fixture
def customers(service) -> Customers:
    return Customers(service)


@pytest.fixture
def shell(orders, service, capsys, monkeypatch) -> ConsumerCommands:
    return ConsumerCommands(orders, capsys, monkeypatch)


def create_app(orders, before=lambda record: None) -> ConsumingService:
    """Return an application with a synchronous handler, for `--app`."""
    app = ConsumingService(orders)

    @declare(app)
    def handle(record) -> None:
        before(record)
        app.database.blocking.connection().execute(*build_statement(record))

    return app


@pytest.mark.parametrize("batch", [1, 10])
async def test_search_counts_only_handled_records_with_the_key(customers, batch):
    keys = "moved", "deleted", "alone", "twice", "twice", None, "pending"
    later = ("moved", "Oslo"), ("deleted", None), (None, "Bern"), ("other", "Rome")
    await customers.consume(*((key, LONG) for key in keys), *later, records_per_transaction=batch)
    await customers.send(("pending", "Oslo"))
    assert await customers.check() == ["superseded"] * 2 + ["none"] * 5

    await customers.consume(("alone", LONG))
    assert await customers.check() == ["superseded"] * 2 + ["none"] * 4 + ["superseded", "none"]


async def test_search_ignores_an_aborted_record(customers, orders):
    await customers.send(("ada", LONG))
    options = {"bootstrap_servers": orders.servers, "transactional_id": orders.topic}
    async with AIOKafkaProducer(**options) as producer:
        await producer.begin_transaction()
        await producer.send_and_wait(orders.topic, b"Oslo", b"ada")
        await producer.abort_transaction()
    await customers.consume(("bob", "Bern"))
    assert await customers.check() == ["none"]


async def test_search_does_not_guess_after_retention(customers, orders):
    await customers.consume(("ada", LONG), ("bob", LONG), ("ada", "Oslo"), ("bob", "Bern"))
    await customers.consume(("eve", LONG))
    async with customers.administer() as admin:
        await admin.delete_records({TopicPartition(orders.topic, 0): RecordsToDelete(3)})
    assert await customers.check() == ["unknown", "superseded", "none"]

    async with customers.administer() as admin:
        await admin.delete_topics([orders.topic])

    async def is_unknown():
        search = SupersessionSearch(customers.service.events, orders.group)
        return await search.preview([3]) == {3: "unknown"}

    await until(is_unknown)


async def test_search_does_not_guess_after_compaction(broker, stock_database):
    orders = ConsumedTopic(broker, stock_database)
    settings = {"cleanup.policy": "compact", "segment.ms": 1, "min.cleanable.dirty.ratio": 0}
    orders.topic = new_topic(broker, **settings)
    async with ConsumingService(orders) as service:
        customers = Customers(service)
        await customers.consume(("bob", LONG), ("ada", LONG), ("ada", "Oslo"))
        await customers.send(("ada", "Rome"))  # is not handled, and replaces the one that was

        async def is_compacted():
            await customers.send(("eve", "Bern"))
            return b"Oslo" not in [
                x.value for x in await read_committed(orders.servers, orders.topic)
            ]

        await until(is_compacted)
        assert await customers.check() == ["none", "unknown"]


async def test_search_does_not_guess_for_a_key_that_new_partitions_have_moved(customers, orders):
    await customers.consume(*((key, LONG) for key in "abcdef"))
    async with customers.administer() as admin:
        await admin.create_partitions({orders.topic: NewPartitions(2)})

    async def has_grown():
        cluster = await customers.service.events._connect_cluster()
        return len((await cluster.topic(orders.topic)).partitions) == 2

    await until(has_grown)
    async with AIOKafkaProducer(bootstrap_servers=orders.servers) as producer:
        sent = [await producer.send_and_wait(orders.topic, b"x", key.encode()) for key in "abcdef"]
    expected = ["unknown" if each.partition else "none" for each in sent]
    assert await customers.check() == expected and len(set(expected)) == 2


async def test_command_shows_and_leaves_out_superseded_letters(customers, orders, shell):
    await customers.consume(("ada", LONG), ("bob", LONG), ("ada", "Oslo"))
    customers.fix()
    assert await shell.view("dead-letters", "--json") == 0
    assert [each["supersession"] for each in shell.json["dead_letters"]] == ["superseded", "none"]
    assert await shell.view("dead-letters") == 0 and "Id 1. Superseded" in shell.output
    assert await shell.view("dead-letters", 1) == 0 and "Superseded" in shell.output

    assert await shell.change("retry", "--all", "--yes", "--json", app=create_app(orders)) == 3
    assert (shell.json["done"], shell.json["superseded"]) == (1, 1)
    assert await shell.change("retry", 1, app=create_app(orders)) == 4
    assert "--include-superseded" in shell.errors
    assert customers.read() == {"ada": "Oslo", "bob": LONG}

    assert await shell.change("retry", 1, "--include-superseded", app=create_app(orders)) == 0
    assert customers.read() == {"ada": LONG, "bob": LONG}


async def test_command_retries_nothing_with_a_key_while_kafka_is_away(
    customers, orders, shell, monkeypatch
):
    await customers.consume(("ada", LONG), ("ada", "Oslo"))
    customers.fix()
    errors = read_dead_letters(orders)
    monkeypatch.setattr(orders, "servers", UNREACHABLE_BROKER)
    assert await shell.view("dead-letters", "--json") == 0
    assert shell.json["dead_letters"][0]["supersession"] == "unchecked"
    assert await shell.change("retry", 1, app=create_app(orders)) == 1
    assert customers.read() == {"ada": "Oslo"} and read_dead_letters(orders) == errors


async def test_letters_of_one_key_are_retried_in_order_but_not_out_of_order(customers, service):
    await customers.consume(*((key, f"{LONG} {n}") for key in ("ada", "bob") for n in (1, 2)))
    customers.fix()
    assert await customers.check() == ["none"] * 4
    async with service.running(customers.handle):
        await request(service, 1, 2, 4)
        await until_states(service, dict.fromkeys([1, 2, 4], "handled"))
    assert customers.read() == {"ada": f"{LONG} 2", "bob": f"{LONG} 2"}
    assert await customers.check() == ["superseded"]


async def test_request_is_skipped_if_a_record_is_handled_before_its_retry(
    customers, service, polls
):
    await customers.consume(("ada", LONG))
    errors = read_dead_letters(customers.orders)
    action = AwaitRequestedRetry(service.coordinator, service.events, service.orders.group, None)
    assert (await action.preview())[0] == 0
    await customers.consume(("ada", None))
    customers.fix()
    seen = []

    async def handle(record):
        seen.append(record.value)
        await customers.handle(record)

    async with service.running(handle):
        code, message = await action.apply(lambda *_: None)
        assert code == 3 and "left out 1" in message and action.to_json()["waiting"] == 0
        assert not seen and read_dead_letters(customers.orders) == errors
        assert (await summarize(service)).skipped == 1

        await customers.letters.requests.add([1], include_superseded=True)
        await until_states(service, {1: "handled"})
    assert customers.read() == {"ada": LONG}


async def test_request_that_waits_keeps_the_choice_to_include_it(customers, service):
    await customers.consume(("ada", LONG), ("bob", LONG), ("ada", "Oslo"), ("bob", "Bern"))
    customers.fix()
    await customers.letters.requests.add([1, 2])
    await customers.letters.requests.add([1], include_superseded=True)
    await customers.letters.requests.add([1, 2])
    customers.orders.query(  # as release 0.9.0 writes it
        "UPDATE syncpoint_retry_request SET topic = split_part(topic, ' ', 1) WHERE letter_id = 2"
    )
    async with service.running(customers.handle):
        await until_states(service, {1: "handled", 2: "skipped"})
    assert customers.read() == {"ada": LONG, "bob": "Bern"}


async def test_retry_rolls_back_if_a_record_commits_during_its_handler(
    customers, service, orders, shell
):
    await customers.consume(("ada", LONG))
    customers.fix()
    started = threading.Event()
    released = threading.Event()

    def hold(record):
        started.set()
        assert released.wait(PATIENCE)

    retry = asyncio.create_task(shell.change("retry", 1, "--json", app=create_app(orders, hold)))
    await until(started.is_set)
    await customers.consume(("ada", "Oslo"))
    released.set()
    assert await retry == 3 and shell.json["superseded"] == 1
    assert customers.read() == {"ada": "Oslo"} and list(read_dead_letters(orders)) == [1]


@pytest.mark.parametrize("by", ["command", "member"])
async def test_retry_does_not_revive_a_row_whose_deletion_is_uncommitted(
    customers, service, orders, shell, polls, by
):
    await customers.consume(("ada", LONG))
    customers.fix()
    deleted = asyncio.Event()
    released = asyncio.Event()

    async def handle(record):
        await customers.handle(record)
        if record.value is None:
            deleted.set()
            await released.wait()

    async with service.running(handle, concurrency=2) as consumer:
        await customers.send(("ada", None))
        await until(deleted.is_set)
        if by == "command":
            assert await shell.change("retry", 1, app=create_app(orders)) == 0
        else:
            await request(service, 1)
            lock = consumer._current_run.partition_locks[TopicPartition(orders.topic, 0)]
            await until(lambda: lock._waiters or not read_dead_letters(orders))
        released.set()
        await customers.until_consumed()
        if by == "member":
            await until_states(service, {1: "skipped"})
    assert customers.read() == {}


async def test_retry_is_repeated_if_an_earlier_letter_commits_during_its_handler(
    customers, service, orders, shell
):
    await customers.send(("ada", LONG), ("ada", None))
    async with service.running(lambda record: 1 / 0, attempts=1):
        await customers.until_consumed()
    customers.fix()
    deleted = asyncio.Event()
    released = asyncio.Event()

    async def handle(record):
        await customers.handle(record)
        deleted.set()
        await released.wait()

    async with service.running(handle):
        await request(service, 2)
        await until(deleted.is_set)
        assert await shell.change("retry", 1, app=create_app(orders)) == 0
        released.set()
        await until_states(service, {2: "handled"})
    assert customers.read() == {}


async def test_search_starts_at_the_letter_in_question(customers, monkeypatch):
    await customers.consume(("ada", LONG), ("eve", "Bern"), ("bob", LONG), ("ada", "Oslo"))
    offsets = []
    read = PartitionReader.read

    async def note_offset(reader, offset, *arguments):
        offsets.append(offset)
        return await read(reader, offset, *arguments)

    monkeypatch.setattr(PartitionReader, "read", note_offset)
    assert await customers.letters.supersession.check([2]) == {2: "none"}
    assert min(offsets) == 2
    assert await customers.check() == ["superseded", "none"]


async def test_member_keeps_its_claim_after_a_retry(customers, service, orders):
    await customers.send(("ada", LONG))
    async with service.running(customers.handle, attempts=1):
        await customers.until_consumed()
        customers.fix()
        claims = orders.query("SELECT claim FROM syncpoint_position")
        await request(service)
        await until_states(service, {1: "handled"})
        assert orders.query("SELECT claim FROM syncpoint_position") == claims


async def test_daemon_shows_superseded_letters_and_needs_a_choice(customers, service, tmp_path):
    await customers.consume(("ada", LONG), ("bob", LONG), ("ada", "Oslo"))
    customers.fix()
    harness = ServerHarness(tmp_path, service.coordinator, per_second=1e6)
    await harness.context.poller.consumers.measure()
    await harness.poll()
    client = harness.client(harness.token(Role.OPERATOR))
    name = {"name": f"events/{service.orders.group}"}

    async def post(**body):
        return await client.post("/api/v1/consumers/retry", json={**name, "reason": "x", **body})

    async def read_errors():
        found = (await client.get("/api/v1/consumers", params=name)).json()
        assert [each["supersession"] for each in found["dead_letters"]] == ["superseded", "none"]
        return found["errors"]["groups"]

    (group,) = await until(read_errors)
    assert (await client.get("/consumers", params=name)).text.count("superseded<") == 1
    for letter_id, has_choice in ((1, True), (2, False)):
        page = await client.get("/consumers/dead-letter", params={**name, "id": letter_id})
        assert ('name="include_superseded"' in page.text) is has_choice
        assert ("Superseded: the group" in page.text) is has_choice

    async with service.running(customers.handle):
        version = (await post(error=group["error"])).json()["version"]
        confirmation = {"error": group["error"], "version": version, "dry_run": False}
        assert (await post(**confirmation, include_superseded=True)).status_code == 409
        assert (await post(**confirmation)).json()["superseded"] == 1
        await until_states(service, {2: "handled"})
        refused = await post(id=1)
        assert refused.status_code == 409 and "include_superseded" in refused.text
        assert customers.read() == {"ada": "Oslo", "bob": LONG}

        version = (await post(id=1, include_superseded=True)).json()["version"]
        assert (
            await post(id=1, include_superseded=True, version=version, dry_run=False)
        ).is_success
        await until_states(service, {1: "handled"})
    await harness.context.poller.dead_letters.stop()
