"""Services that place orders through a `KafkaProxy`, and the check that each took effect once.

An order is a row and a record. Except in an outbox, it also advances a group's offset by one.
"""

from __future__ import annotations

import secrets
from collections.abc import AsyncIterator
from contextlib import AsyncExitStack, asynccontextmanager, suppress
from math import inf
from urllib.parse import urlsplit

import psycopg
from aiokafka import ConsumerRecord, TopicPartition

from syncpoint import Coordinator, Settings, TransactionAborted
from syncpoint.kafka import Consumer, Kafka, Relay
from syncpoint.participants.kafka.client import requests
from syncpoint.participants.kafka.embedded import Brokers
from syncpoint.postgres import PostgreSQL
from tests.support.participants.kafka.billing import publish, running
from tests.support.participants.kafka.direct import INTENT, DirectRelay
from tests.support.participants.kafka.direct_audit import CLAIM
from tests.support.participants.kafka.direct_timing import without_time_limits
from tests.support.participants.kafka.outbox import create_outbox_table, rows, running_relay
from tests.support.participants.kafka.proxy import KafkaProxy
from tests.support.participants.kafka.sending import ENTER, wait_for_markers
from tests.support.proxy import Fault, Proxy
from tests.support.servers.kafka import new_topic, read_committed
from tests.support.servers.postgres import gids, query
from tests.support.waiting import PATIENCE, until


class OrderService:
    """Places each order in one transaction, which it repeats after a retryable abort."""

    mode = "last_resource"
    has_direct_rounds = False

    def __init__(self, broker: Brokers, url: str, *, is_pooled: bool) -> None:
        self.servers = broker.bootstrap_servers
        self.url = self._database_url = url
        self.is_pooled = is_pooled
        self.proxy = KafkaProxy(broker[0].port, allows_pooling=is_pooled)
        self.topic = new_topic(broker)
        self.source = new_topic(broker)
        """The consumed topic, and the name of its group."""
        self.placed = 0
        self.aborts = 0
        self._log = f"{url}?schema=log_{secrets.token_hex(4)}"

    @asynccontextmanager
    async def running(self) -> AsyncIterator[OrderService]:
        """Open the service, and a second member that recovers only on request."""
        async with self.proxy.running(), AsyncExitStack() as stack:
            self.coordinator, self.database, self.events = await self._open_member(stack)
            self.recoverer, _, _ = await self._open_member(stack)
            await self._start(stack)
            await self.place()  # a new broker creates its internal topics first
            yield self

    async def _open_member(self, stack: AsyncExitStack) -> tuple[Coordinator, PostgreSQL, Kafka]:
        database = PostgreSQL("shop", self._database_url)
        outbox = database if self.mode == "outbox" else None
        events = Kafka(
            "events",
            self.proxy.address,
            mode=self.mode,
            outbox=outbox,
            direct_rounds=self.has_direct_rounds,
            request_timeout=PATIENCE,
        )
        coordinator = Coordinator(
            self._log,
            cluster="shop",
            participants=[database, events],
            settings=Settings(timeout=PATIENCE),
        )
        await coordinator.open(sweep=False)
        stack.push_async_callback(coordinator.close)
        await events._connect_cluster()
        return coordinator, database, events

    async def _start(self, stack: AsyncExitStack) -> None:
        """Start any background work."""

    def inject(self, name: str, fault: str | int) -> None:
        """Apply a fault of the proxy to the next order's request."""
        if name == "InitProducerId":
            self.events._manager.id_pool._idle.clear()  # only a new id is initialized
        self.proxy.faults[name] = fault

    async def place(self) -> None:
        """Place the next order, and wait until it is published."""
        await self._place()
        self.placed += 1
        await self.wait_until_idle()

    async def _place(self) -> None:
        while True:
            try:
                return await self.attempt()
            except TransactionAborted as error:
                if not error.retryable:
                    await self.check_data()  # a partial commit is the more serious failure
                    raise
                self.aborts += 1

    async def attempt(self) -> None:
        """Run one transaction for the next order."""
        async with self.coordinator.transaction() as self.transaction:
            await self.write(str(self.placed))
            if self.mode != "outbox":
                await self.send_offset(self.placed + 1)

    async def write(self, order: str) -> None:
        await (await self.database.connection()).execute(ENTER, (order,))
        sent = await self.events.send(self.topic, order.encode())
        if self.mode != "outbox":
            await sent  # gives the requests a fixed order

    async def send_offset(self, offset: int) -> None:
        await self.events.send_offsets({TopicPartition(self.source, 0): offset}, self.source)

    async def wait_until_idle(self) -> None:
        await until(lambda: not self.coordinator._require_engine().drivers)
        await wait_for_markers(self.servers)

    async def recover(self) -> list[str]:
        """Sweep often enough to overtake a live owner, and return the incidents' evidence."""
        await self.coordinator._require_engine().completions.flush()
        sweeps = [await self.recoverer.recover() for _ in range(2)]
        assert not any(sweep.unreachable for sweep in sweeps)
        return [incident.evidence for sweep in sweeps for incident in sweep.incidents]

    def read_rows(self) -> list[int]:
        return [note for (note,) in query(self.url, "SELECT note::int FROM entry ORDER BY 1")]

    async def check(self) -> None:
        """Assert that each order took effect once, and that recovery has nothing to do."""
        await wait_for_markers(self.servers)
        assert not await self.events.recover(), "a Kafka transaction is open"
        assert not await self.recover(), "recovery reported an incident"
        await self.check_data()

    async def check_data(self) -> None:
        orders = list(range(self.placed))
        assert self.read_rows() == orders and not gids(self.url), "wrong rows"
        records = await read_committed(self.servers, self.topic)
        assert [int(record.value) for record in records] == orders, "wrong records"
        await self.check_offset()

    async def check_offset(self) -> None:
        if self.mode != "outbox":
            assert await until(self._fetch_stable_offsets) == [self.placed], "wrong offset"

    async def _fetch_stable_offsets(self) -> list[int]:
        request = requests.fetch_offsets(self.source, {self.source: [0]}, stable=True)
        cluster = await self.events._connect_cluster()
        ((_, partitions),) = (await cluster.request_group_coordinator(self.source, request)).topics
        return [offset for _, offset, *_, code in partitions if not code]


class PreparedService(OrderService):
    mode = "prepared"


class ConsumingService(OrderService):
    """Places an order for each record that a `Consumer` reads."""

    async def _start(self, stack: AsyncExitStack) -> None:
        async def handle(record: ConsumerRecord) -> None:
            await self.write(record.value.decode())

        consumer = Consumer(self.coordinator, self.events, self.source, self.source)
        self._consuming = await stack.enter_async_context(running(consumer, handle))

    async def _place(self) -> None:
        await publish(self.servers, self.source, [str(self.placed)])
        await until(lambda: self._consuming.done() or self.placed in self.read_rows())
        assert not self._consuming.done(), self._consuming.exception()


class SinglePassService(OrderService):
    """Publishes each order from an outbox with one call of `Relay.once`."""

    mode = "outbox"

    async def _start(self, stack: AsyncExitStack) -> None:
        create_outbox_table(self.url)
        self.relay = Relay(self.coordinator, self.events)

    async def _place(self) -> None:
        await self.attempt()
        assert await self.relay.once() == 1
        assert not self.relay.held


class RelayingService(OrderService):
    """Publishes the orders from an outbox with `Relay.run`."""

    mode = "outbox"

    async def _start(self, stack: AsyncExitStack) -> None:
        create_outbox_table(self.url)
        self._rounds: list[int] = []
        relay = Relay(self.coordinator, self.events, progress=self._rounds.append, round_interval=0)
        await stack.enter_async_context(running_relay(relay))

    async def _place(self) -> None:
        await self.attempt()
        await until(lambda: sum(self._rounds) > self.placed)


class DirectService(OrderService):
    """Publishes the orders in direct rounds, and reaches its database through a proxy too."""

    mode = "outbox"
    has_direct_rounds = True

    @asynccontextmanager
    async def running(self) -> AsyncIterator[OrderService]:
        async with Proxy(urlsplit(self.url).port) as self.database_proxy:
            self._database_url = self.database_proxy.url(self.url)
            with without_time_limits():
                async with super().running():
                    await self.place()  # the first order creates the producers
                    yield self

    async def _start(self, stack: AsyncExitStack) -> None:
        create_outbox_table(self.url)
        self.relay = DirectRelay(self.coordinator, self.events, round_interval=0)
        await stack.enter_async_context(running_relay(self.relay))
        await until(lambda: self.relay.ordinary_rounds)

    def inject(self, name: str, fault: str | int) -> None:
        if name == "InitProducerId":
            self.relay._direct._used_at = -inf  # the next round replaces its producers
        self.proxy.faults[name] = fault

    async def _place(self) -> None:
        await self.attempt()
        await until(lambda: not rows(self.url) and self.relay._direct.is_ready)

    def find_last_claim(self, part: bytes) -> str:
        """Return the SQL of the latest claim that has these bytes."""
        sent = reversed(self.database_proxy.requests)
        return next(each for each in sent if CLAIM in each and part in each)[5:-1].decode()

    def deliver_claim(self, claim: str) -> bool:
        """Run a claim as its abandoned session would. Return whether it has stored an intent."""
        before = query(self.url, INTENT)
        with suppress(psycopg.errors.LockNotAvailable):
            query(self.url, claim)
        return query(self.url, INTENT) not in ([], before)

    async def check(self) -> None:
        before = self.relay.direct_rows

        async def has_direct_round() -> bool:
            await self.place()
            return self.relay.direct_rows > before

        await until(has_direct_round)
        await super().check()


class ResolvingService(DirectService):
    """Loses a claim's response before each fault, which then hits the requests that resolve it."""

    def inject(self, name: str, fault: str | int) -> None:
        self.database_proxy.on(CLAIM, Fault.LOSE_ANSWER)
        super().inject(name, fault)
