"""Leaves a record in the outbox, which `syncpoint outbox relay events` publishes later."""

from __future__ import annotations

import os

try:
    from syncpoint import Coordinator
    from syncpoint.kafka import Kafka
    from syncpoint.postgres import PostgreSQL
except ModuleNotFoundError:  # 0.1.0
    from coordinator import Coordinator
    from participants.kafka import Kafka
    from participants.postgres import PostgreSQL

ledger = PostgreSQL("ledger", os.environ["LEDGER_URL"])
events = Kafka("events", os.environ["KAFKA_SERVERS"], mode="outbox", outbox=ledger)
coordinator = Coordinator(
    os.environ["SYNCPOINT_LOG"], cluster="shop", participants=[ledger, events]
)

if __name__ == "__main__":
    with coordinator.blocking, coordinator.blocking.transaction():
        events.blocking.send(os.environ["TOPIC"], b"left", key=b"key", headers=[("kind", b"order")])
