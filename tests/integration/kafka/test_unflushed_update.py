"""The rejection of a keyed record that precedes its update, in the modes without an outbox."""

from __future__ import annotations

from contextlib import asynccontextmanager, suppress

import pytest
from sqlalchemy import event

from syncpoint import Coordinator, TransactionAborted, TransactionError
from syncpoint.kafka import Kafka
from tests.integration.differential.engine_run import wait
from tests.integration.orm.notes_app import App, Note
from tests.support.servers.kafka import read_committed

each_mode = pytest.mark.parametrize(
    ("mode", "driver", "in_batch"),
    [
        ("prepared", "psycopg", False),
        ("prepared", "asyncpg", True),
        ("last_resource", "psycopg", True),
        ("last_resource", "asyncpg", False),
    ],
)


@pytest.fixture
def start(broker, topic, database, second_database, mode, driver, in_batch):
    """A context manager that yields the application with note 1, and a function that sends."""

    @asynccontextmanager
    async def start(**options):
        app = App(database, driver, second_database, auto_enlist="strict")
        app.query("INSERT INTO note VALUES (1, '')")
        kafka = Kafka("events", broker.bootstrap_servers, mode=mode, **options)
        events = kafka if app.is_async else kafka.blocking
        participants = [app.notes, app.other, kafka]
        app.coordinator = Coordinator("memory:", cluster="shop", participants=participants)

        def send(key):
            if in_batch:
                batch = events.create_batch()
                batch.append(key=key, value=b"changed")
                wait(events.send_batch(batch, topic, partition=0))
            else:
                wait(events.send(topic, b"changed", key))

        try:
            async with app.coordinator:
                yield app, send
        finally:
            await app.outside(app.engine.dispose)

    return start


@each_mode
async def test_keyed_record_before_flush_aborts(start, broker, topic):
    def update():
        with app.sessions.begin() as session:
            session.get(Note, 1).body = "changed"
            send(b"1")

    def delete_and_ignore_error():
        with app.sessions.begin() as session:
            session.delete(session.get(Note, 1))
            with suppress(TransactionError):
                send(b"1")

    message = r"unflushed update of Note.*flush\(\)"
    async with start() as (app, send):
        with pytest.raises(TransactionError, match=message):
            await app.run(update)
        with pytest.raises(TransactionAborted, match=message):
            await app.run(delete_and_ignore_error)
        assert list(app.query("SELECT body FROM note")) == [("",)]
    assert not await read_committed(broker.bootstrap_servers, topic)


@each_mode
async def test_records_that_cannot_precede_an_update_are_sent(start, broker, topic):
    def work():
        with app.sessions.begin() as session:
            note = session.get(Note, 1)
            note.body = ""  # its present value
            session.add(Note(id=2))
            send(b"unchanged")
            note.body = "changed"
            send(None)
            event.listen(session, "after_flush", lambda *_: send(b"in flush"), once=True)
            session.flush()
            send(b"flushed")

    async with start() as (app, send):
        await app.run(work)
    keys = {record.key for record in await read_committed(broker.bootstrap_servers, topic)}
    assert keys == {b"unchanged", None, b"in flush", b"flushed"}


@pytest.mark.parametrize(("mode", "driver", "in_batch"), [("prepared", "psycopg", False)])
async def test_unordered_participant_needs_no_flush(start, broker, topic):
    def work():
        with app.sessions.begin() as session:
            session.get(Note, 1).body = "changed"
            send(b"1")

    async with start(ordered=False) as (app, send):
        await app.run(work)
    assert len(await read_committed(broker.bootstrap_servers, topic)) == 1
