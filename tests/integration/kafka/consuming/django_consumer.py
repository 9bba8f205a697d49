"""Consume seven records with Django, whose settings need a process of their own.

Record 2 raises, and record 4 swallows an error. After record 5, the server ends all sessions, as it
does at a restart. The alias `reports` is not a participant, so only the cleanup repairs it.
"""

from __future__ import annotations

import asyncio
import sys
from contextlib import suppress

import django
from django.conf import settings
from django.db import DataError, connections, models, transaction
from psycopg.conninfo import conninfo_to_dict

from syncpoint import Coordinator
from syncpoint.django import participant
from syncpoint.kafka import Consumer, Kafka
from tests.support.participants.kafka.consuming import CONSUMER_OPTIONS
from tests.support.servers.postgres import query
from tests.support.waiting import until, until_blocking

SETTINGS = {
    "persistent": {"CONN_MAX_AGE": None},
    "per-record": {"CONN_MAX_AGE": 0},
    "pool": {"OPTIONS": {"pool": {"min_size": 1, "max_size": 1}}},
}
END_SESSIONS = """
SELECT pg_terminate_backend(pid, 5000) FROM pg_stat_activity
 WHERE datname = current_database() AND pid <> pg_backend_pid()"""


async def consume(coordinator, consumer, handle, is_done):
    async with coordinator, asyncio.TaskGroup() as tasks:
        task = tasks.create_task(consumer.run(handle))
        await until(is_done)
        task.cancel()


def main(url, log, servers, topic, kind):
    alias = {key.upper(): value for key, value in conninfo_to_dict(url).items()}
    alias |= {"ENGINE": "django.db.backends.postgresql", "NAME": alias.pop("DBNAME")}
    aliases = dict.fromkeys(("default", "reports"), alias | SETTINGS[kind])
    settings.configure(DEBUG=True, DATABASES=aliases)
    django.setup()
    shop = participant(name="shop")
    events = Kafka("events", servers, mode="outbox", outbox=shop)
    coordinator = Coordinator(log, cluster="shop", participants=[shop, events])
    used = set()
    backends = {}
    committed = []

    class Handled(models.Model):
        number = models.IntegerField()

        class Meta:
            app_label = "shop"
            db_table = "handled"

    def handle(record):
        used.update(connections.all())
        assert not any(connection.queries for connection in connections.all())
        Handled.objects.create(number=record.offset)
        Handled.objects.using("reports").count()
        backends[record.offset] = connections["default"].connection.info.backend_pid
        transaction.on_commit(lambda: committed.append(record.offset))
        if record.offset == 2:
            raise ValueError
        if record.offset == 4:
            with suppress(DataError):
                Handled.objects.create(number=2**40)
        if record.offset == 5:
            transaction.on_commit(lambda: query(url, END_SESSIONS))

    options = CONSUMER_OPTIONS | {"blocking": True, "attempts": 1}
    consumer = Consumer(coordinator, events, topic, topic, **options)
    asyncio.run(consume(coordinator, consumer, handle, lambda: 6 in committed))
    assert committed == [0, 1, 3, 5, 6], committed
    assert len(set(backends.values())) == (7 if kind == "per-record" else 2), backends
    until_blocking(lambda: all(connection.connection is None for connection in used))
    for connection in used:
        connection.close_pool()


if __name__ == "__main__":
    main(*sys.argv[1:])
