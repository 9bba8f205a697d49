"""A consumer process, which writes a row and sends a record for each record that it handles.

It stops cleanly when its standard input closes.
"""

from __future__ import annotations

import asyncio
import logging
import secrets
import sys
from contextlib import suppress

import msgspec
from aiokafka import ConsumerRecord

from syncpoint import Settings
from syncpoint.kafka import Consumer
from tests.faults.torture.consumers.model import (
    MEMBERS,
    HandlerCall,
    MemberPlan,
    RecordKind,
    RecordPlace,
)
from tests.faults.torture.consumers.planted import BUGS
from tests.support.participants.kafka.outbox import Shop

SESSION_TIMEOUT_MS = 6000
"""The minimum of a default broker."""

# No unique key covers the record, since that would hide a repeated one.
SCHEMA = """
CREATE TABLE valid_kind (kind text PRIMARY KEY);
INSERT INTO valid_kind VALUES ('good'), ('flaky'), ('raising');
CREATE TABLE handled (
    partition int,
    record_offset bigint,
    token text,
    kind text REFERENCES valid_kind DEFERRABLE INITIALLY DEFERRED,
    member text,
    xid text DEFAULT pg_current_xact_id(),
    id bigserial
)"""


class ForwardingHandler:
    """The asynchronous and the synchronous form of the handler. Both fail after their work."""

    def __init__(self, plan: MemberPlan, shop: Shop) -> None:
        self._plan = plan
        self._shop = shop
        self._failed: set[RecordPlace] = set()

    async def handle(self, record: ConsumerRecord) -> None:
        insert, value = self._build_work(record)
        connection = await self._shop.ledger.connection()
        await connection.execute(insert)
        await self._shop.events.send(self._plan.sink, value)
        self._raise_if_due(record)

    def handle_blocking(self, record: ConsumerRecord) -> None:
        insert, value = self._build_work(record)
        self._shop.ledger.blocking.connection().execute(insert)
        self._shop.events.blocking.send(self._plan.sink, value)
        self._raise_if_due(record)

    def _build_work(self, record: ConsumerRecord) -> tuple[str, bytes]:
        """Return the statement, with literals that `AimingProxy` reads, and the value to send."""
        call = HandlerCall(RecordPlace(record.partition, record.offset), secrets.token_hex(8))
        values = *call.place, call.token, str(record.value), self._plan.member
        return f"INSERT INTO handled VALUES {values}", msgspec.json.encode(call)

    def _raise_if_due(self, record: ConsumerRecord) -> None:
        place = RecordPlace(record.partition, record.offset)
        is_first_flaky_call = record.value is RecordKind.FLAKY and place not in self._failed
        if is_first_flaky_call or record.value is RecordKind.RAISING:
            self._failed.add(place)
            raise ValueError(f"{place} is {record.value}")


def decode_kind(value: bytes) -> RecordKind:
    kind = RecordKind(value.decode())
    if kind is RecordKind.UNDECODABLE:
        raise ValueError("the value is undecodable")
    return kind


def create_shop(plan: MemberPlan) -> Shop:
    """Return a service with default settings, whose one database also holds the decision log."""
    return Shop(plan.database, plan.servers, log=plan.database, settings=Settings())


async def consume(plan: MemberPlan) -> None:
    shop = create_shop(plan)
    handler = ForwardingHandler(plan, shop)
    options = MEMBERS[plan.member]
    consumer = Consumer(
        shop.coordinator,
        shop.events,
        plan.source,
        group=plan.source,
        timeout=plan.timeout,
        attempts=2,
        value_deserializer=decode_kind,
        client_id=plan.client_id,
        session_timeout_ms=SESSION_TIMEOUT_MS,
        heartbeat_interval_ms=500,
        **options,
    )
    loop = asyncio.get_running_loop()
    async with shop.coordinator:
        handle = handler.handle_blocking if options.get("blocking") else handler.handle
        running = asyncio.create_task(consumer.run(handle))

        def stop() -> None:
            loop.remove_reader(sys.stdin)
            running.cancel()

        loop.add_reader(sys.stdin, stop)
        with suppress(asyncio.CancelledError):
            await running


def main() -> None:
    plan = msgspec.json.decode(sys.argv[1], type=MemberPlan)
    logging.basicConfig(format="%(asctime)s %(levelname)s %(message)s", level=logging.INFO)
    logging.getLogger("syncpoint.consumer").setLevel(logging.DEBUG)  # shows every retry
    if plan.planted:
        BUGS[plan.planted]()
    asyncio.run(consume(plan))


if __name__ == "__main__":
    main()
