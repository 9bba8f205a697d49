"""An application with every kind of successor: work that follows a commit.

The *owner* process commits one row per successor, with the successor's name as its note. Each
successor looks for its row once. The *peer* process runs a worker, the relay and the consumers.
The database `data` is the slow one. `home` stays healthy, and has the outbox.
"""

from __future__ import annotations

import asyncio

import httpx
import msgspec
from aiokafka import AIOKafkaConsumer, ConsumerRecord

from syncpoint import Coordinator, Sagas, Settings
from syncpoint.coordinator.transaction.context import current
from syncpoint.http import Services
from syncpoint.kafka import Consumer, Kafka, Relay
from tests.integration.visibility.rows import build_participant, insert, read_notes, select_notes

SECRET = "a secret that only these services know"
SETTINGS = Settings(timeout=200, max_concurrency=30, max_backoff=0.5, failure_detection_timeout=60)

STARTS = frozenset({"enqueued_here", "enqueued_elsewhere", "enqueued_in_lock", "started", "event"})
AFTER_STEP = frozenset({"next_step", "compensation", "remote_caller"})
RELAYED = frozenset({"outbox", "outbox_after_call"})
CONSUMED = frozenset({"consumer_prepared", "consumer_last_resource"})
SUCCESSORS = STARTS | AFTER_STEP | RELAYED | CONSUMED
SUCCESSORS |= {"enqueued_after_call", "next_record", "repeated_key", "lock", "foreign_consumer"}

UNRELATED = frozenset({"unrelated_saga", "unrelated_outbox", "unrelated_consumer"})
"""Successors of commits that leave `data` out."""

_FOREIGN_TOPICS = RELAYED | {"foreign_consumer", "unrelated_outbox"}
_CONSUMER_TOPICS = CONSUMED | {"unrelated_consumer"}
TOPICS = _FOREIGN_TOPICS | _CONSUMER_TOPICS | {"next_record"}


class Addresses(msgspec.Struct):
    """The servers of one test. `topics` has a topic for each name in `TOPICS`."""

    log: str
    home: str
    data: str
    data_through_gate: str
    service: str
    brokers: str
    topics: dict[str, str]


class Declined(Exception):
    pass


class Application:
    """One process's coordinators: one for each of Kafka's modes, all on the same log.

    Args:
        addresses: The servers.
        runs: The services whose sagas this process runs.
        has_data: Whether `data` is among its participants.
    """

    def __init__(self, addresses: Addresses, runs: list[str], has_data: bool) -> None:
        self.transactions = {}
        """The transaction that wrote each note."""
        self.found: dict[str, bool] = {}
        """Whether each successor that has run found its row."""
        self._addresses = addresses
        self._has_data = has_data
        self._services = Services("services", addresses.service, secret=SECRET)
        self._participants = {}
        self.coordinators = {
            mode: self._build_coordinator(mode) for mode in ("outbox", "prepared", "last_resource")
        }
        self._main = self.coordinators["outbox"]
        self._write_once = self._main.transactional(
            idempotency_key=lambda note: note, record_result=True
        )(self._write)
        self._with_lock = self._main.transactional(lock=lambda note: note, attempts=100)
        self._define_sagas(runs)

    def _build_coordinator(self, mode: str) -> Coordinator:
        addresses = self._addresses
        own = self._participants[mode] = {}
        if self._has_data:
            own["data"] = build_participant("data", addresses.data_through_gate)
        if addresses.home != addresses.data:
            own["home"] = build_participant("home", addresses.home)
        if mode == "outbox":
            outbox = "home" if "home" in own else "data"
            own["kafka"] = Kafka("outbox", addresses.brokers, mode=mode, outbox=outbox)
            own["services"] = self._services
        else:
            own["kafka"] = Kafka("events", addresses.brokers, mode=mode)
        participants = list(own.values())
        return Coordinator(
            addresses.log, cluster="shop", participants=participants, settings=SETTINGS
        )

    def _define_sagas(self, runs: list[str]) -> None:
        orders, stock, shipping = (
            Sagas(self._main, service=name, run=name in runs)
            for name in ("orders", "stock", "shipping")
        )

        async def write(note: str) -> None:
            await self._write(note)

        async def look(note: str) -> None:
            await self._look(note)

        write_order = orders.step(name="write_order", transactional=True)(write)
        write_stock = stock.step(name="write_stock", transactional=True, pivot=True)(write)
        check_order = orders.step(name="check_order", pivot=True)(look)
        check_shipment = shipping.step(name="check_shipment", pivot=True)(look)

        @write_order.compensation
        async def undo(result: None, note: str) -> None:
            await look(note)

        @stock.saga(name="reserve")
        async def reserve_stock(note: str) -> None:
            await write_stock(note)

        @orders.remote("stock")
        async def reserve(note: str) -> None: ...

        @orders.saga(errors=(Declined,))
        async def order(note: str) -> None:
            if note in ("next_step", "compensation"):
                await write_order(note)
            if note == "compensation":
                raise Declined
            if note == "remote_caller":
                await reserve(note)
            await check_order(note)

        @shipping.saga
        async def ship(note: str) -> None:
            if note == "event":
                await shipping.event("paid", str)
            await check_shipment(note)

        self._order, self._ship, self._shipping = order, ship, shipping

    # The commits.

    async def commit(self, note: str) -> None:
        """Commit the row of one successor, together with the cause of that successor."""
        match note:
            case "next_step" | "compensation" | "remote_caller":
                await self._order.start(note)
            case "repeated_key":
                await self._write_once(note)
            case "lock":
                await self._with_lock(self._write)(note)
            case "enqueued_in_lock":
                async with self._main.lock(note):
                    await self._commit_block(note)
            case "event":
                await self._ship.with_id(note).start(note)
                await self._commit_block(note)
            case "next_record":
                async with self.coordinators["prepared"].transaction():
                    await self._send(note, "prepared", key=b"write")
                    await self._send(note, "prepared")
                await self.consume(note)
            case "consumer_prepared" | "foreign_consumer" | "unrelated_consumer":
                await self._commit_block(note, "prepared")
            case "consumer_last_resource":
                await self._commit_block(note, "last_resource")
            case _:
                await self._commit_block(note)

    async def _commit_block(self, note: str, mode: str = "outbox") -> None:
        async with self.coordinators[mode].transaction():
            await self._write(note, mode)
            if note in TOPICS:
                await self._send(note, mode)
            elif note == "event":
                await self._shipping.send(note, "paid", "in full")
            elif note == "started":
                await self._order.start(note)
            elif note == "enqueued_here":
                await self._order.enqueue(note)
            else:
                await self._ship.enqueue(note)

    async def _write(self, note: str, mode: str = "outbox") -> None:
        participants = self._participants[mode]
        self.transactions[note] = current()
        if note == "lock":
            _ = current().id  # otherwise a single database commits in one phase
        if note.endswith("after_call"):
            async with httpx.AsyncClient(transport=self._services.transport()) as client:
                response = await client.post(f"{self._addresses.service}/{note}", timeout=None)
                response.raise_for_status()
        elif note not in UNRELATED:
            await insert(participants["data"], note)
        if "home" in participants:
            await insert(participants["home"], note)

    async def _send(self, note: str, mode: str, key: bytes | None = None) -> None:
        topic = self._addresses.topics[note]
        await self._participants[mode]["kafka"].send(topic, note.encode(), key=key)

    # The successors.

    async def _look(self, note: str) -> None:
        """Read outside the transaction, so that no full pool or retry hides an early start."""
        url = self._addresses.home if note in UNRELATED else self._addresses.data
        self.found.setdefault(note, note in await asyncio.to_thread(read_notes, url))

    async def repeat_key(self) -> None:
        await self._write_once("repeated_key")
        await self._look("repeated_key")

    async def take_lock(self) -> None:
        @self._with_lock
        async def look(note: str) -> None:
            notes = await select_notes(self._participants["outbox"]["data"])
            self.found.setdefault(note, note in notes)

        await look("lock")

    async def process_records(self) -> None:
        """Run the relay, a `Consumer`, and a consumer that does not use Syncpoint."""
        relay = Relay(self._main, self._participants["outbox"]["kafka"])
        await asyncio.gather(relay.run(), self.consume(*_CONSUMER_TOPICS), self._consume_foreign())

    async def consume(self, *notes: str) -> None:
        async def handle(record: ConsumerRecord) -> None:
            if record.key == b"write":
                await self._write(record.value.decode(), "prepared")
            else:
                await self._look(record.value.decode())

        topics = sorted(self._addresses.topics[note] for note in notes)
        events = self._participants["prepared"]["kafka"]
        await Consumer(self.coordinators["prepared"], events, topics, group=topics[0]).run(handle)

    async def _consume_foreign(self) -> None:
        async with AIOKafkaConsumer(
            *(self._addresses.topics[note] for note in _FOREIGN_TOPICS),
            bootstrap_servers=self._addresses.brokers,
            isolation_level="read_committed",
            auto_offset_reset="earliest",
        ) as records:
            async for record in records:
                await self._look(record.value.decode())
