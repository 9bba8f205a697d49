"""The warning for a keyed record that precedes its update, in the modes without an outbox."""

from __future__ import annotations

import pytest

from syncpoint import Coordinator
from syncpoint.kafka import Kafka
from tests.integration.differential.engine_run import wait
from tests.integration.orm.notes_app import App, Note


@pytest.mark.parametrize("in_batch", [False, True])
@pytest.mark.parametrize(
    ("mode", "driver"), [("prepared", "psycopg"), ("last_resource", "asyncpg")]
)
async def test_unflushed_update_warns_once(
    broker, topic, database, second_database, mode, driver, in_batch, caplog
):
    app = App(database, driver, second_database, auto_enlist="strict")
    app.query("INSERT INTO note VALUES (1, '')")
    kafka = Kafka("events", broker.bootstrap_servers, mode=mode)
    events = kafka if app.is_async else kafka.blocking
    participants = [app.notes, app.other, kafka]
    app.coordinator = Coordinator("memory:", cluster="shop", participants=participants)

    def count_warnings_after(key):
        if in_batch:
            batch = events.create_batch()
            batch.append(key=key, value=b"changed")
            wait(events.send_batch(batch, topic, partition=0))
        else:
            wait(events.send(topic, b"changed", key))
        return caplog.text.count("unflushed update of Note")

    def work():
        with app.sessions.begin() as session:
            note = session.get(Note, 1)
            note.body = "changed"
            return [count_warnings_after(key) for key in (None, b"1", b"1")]

    async with app.coordinator:
        counts = await app.run(work)
    await app.outside(app.engine.dispose)
    assert counts == [0, 1, 1]
