"""A Kafka handler that inserts a row with Django's ORM, timed for each record of a backlog.

The plain side polls with confluent-kafka, and skips duplicates by an inbox table. Both sides keep
their connection.
"""

from __future__ import annotations

import asyncio
import json
import secrets
import time
from collections.abc import Callable, Iterator
from contextlib import closing, contextmanager
from functools import partial
from typing import Any

import confluent_kafka
import django
from django.conf import settings
from django.db import connection, models, transaction
from psycopg.conninfo import conninfo_to_dict

from benchmarks.interfaces.comparison import Comparison, create_tables
from syncpoint import Coordinator
from syncpoint.django import participant
from syncpoint.kafka import Consumer, Kafka
from syncpoint.participants.kafka.embedded import Brokers

WARM_UP_RECORDS = 10
RECORDS = 100
SIZES = {"200 bytes": 200, "100 kB": 100_000}
CREATE_INBOX = (
    "CREATE TABLE inbox (consumer text, position bigint, PRIMARY KEY (consumer, position))"
)
INSERT_INTO_INBOX = "INSERT INTO inbox VALUES (%s, %s) ON CONFLICT DO NOTHING"


class Meter:
    """Stores records, and times those after the warm-up."""

    def __init__(self, model: Any) -> None:
        self._model = model
        self._times: list[float] = []

    def store(self, value: dict[str, str]) -> None:
        self._model.objects.create(body=value["body"])
        self._times.append(time.perf_counter())

    @property
    def is_done(self) -> bool:
        return len(self._times) > WARM_UP_RECORDS + RECORDS

    def compute_seconds(self) -> float:
        return (self._times[WARM_UP_RECORDS + RECORDS] - self._times[WARM_UP_RECORDS]) / RECORDS


def configure_django(url: str) -> Any:
    """Set Django up, and return the model of the table `note`."""
    parts = {name.upper(): value for name, value in conninfo_to_dict(url).items()}
    parts["NAME"] = parts.pop("DBNAME")
    database = {"ENGINE": "django.db.backends.postgresql", "CONN_MAX_AGE": None, **parts}
    settings.configure(DATABASES={"default": database})
    django.setup()

    class Note(models.Model):
        body = models.TextField()

        class Meta:
            app_label = "shop"
            db_table = "note"

    return Note


def fill_topic(brokers: Brokers, size: int) -> str:
    topic = f"notes-{size}"
    brokers.create_topic(topic, 1)
    producer = confluent_kafka.Producer({"bootstrap.servers": brokers.bootstrap_servers})
    for _ in range(WARM_UP_RECORDS + RECORDS + 1):
        producer.produce(topic, json.dumps({"body": secrets.token_hex(size // 2)}))
    producer.flush()
    return topic


def consume_by_hand(servers: str, topic: str, meter: Meter) -> None:
    group = secrets.token_hex(8)
    options = {"bootstrap.servers": servers, "group.id": group, "auto.offset.reset": "earliest"}
    with closing(confluent_kafka.Consumer(options)) as consumer:
        consumer.subscribe([topic])
        while not meter.is_done:
            message = consumer.poll()
            with transaction.atomic(), connection.cursor() as cursor:
                cursor.execute(INSERT_INTO_INBOX, [group, message.offset()])
                if cursor.rowcount:
                    meter.store(json.loads(message.value()))


@contextmanager
def set_up(url: str, _: str) -> Iterator[list[Comparison]]:
    model = configure_django(url)
    with Brokers() as brokers, closing(connection):
        shop = participant("default", name="shop")
        events = Kafka("events", brokers.bootstrap_servers, outbox=shop)
        coordinator = Coordinator(url, cluster="shop", participants=[shop, events])
        create_tables(coordinator, url)
        with connection.cursor() as cursor:
            cursor.execute(CREATE_INBOX)

        async def run_consumer(topic: str, meter: Meter) -> None:
            group = secrets.token_hex(8)
            consumer = Consumer(coordinator, events, topic, group, blocking=True, value_type=dict)
            async with coordinator, asyncio.TaskGroup() as tasks:
                task = tasks.create_task(consumer.run(lambda record: meter.store(record.value)))
                while not meter.is_done:
                    await asyncio.sleep(0.1)
                task.cancel()

        def consume(topic: str, meter: Meter) -> None:
            asyncio.run(run_consumer(topic, meter))

        def take_turn(side: Callable[[str, Meter], None], topic: str) -> float:
            meter = Meter(model)
            side(topic, meter)
            return meter.compute_seconds()

        plain = partial(consume_by_hand, brokers.bootstrap_servers)
        topics = {label: fill_topic(brokers, size) for label, size in SIZES.items()}
        yield [
            Comparison(label, partial(take_turn, plain, topic), partial(take_turn, consume, topic))
            for label, topic in topics.items()
        ]
