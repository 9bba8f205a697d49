"""A process that serves requests, and runs sagas, two consumer groups and the relay.

It uses only the public API and the default settings. Each piece of work has a name, which
selects its behavior, and which it commits as a row of the table `done`.

Its argument is `Options` as JSON. It answers commands in the line protocol of `Process`.
"""

from __future__ import annotations

import asyncio
import json
import os
import socket
import sys
from dataclasses import dataclass, field

from syncpoint import Coordinator, Sagas
from syncpoint.kafka import Kafka, run_consumers
from syncpoint.postgres import PostgreSQL
from syncpoint.testing import crash_at

INSERT = "INSERT INTO done SELECT %s FROM pg_sleep(%s)"
SECONDS = {"slow step": 1.0, "slow record": 0.2, "endless query": 3600.0}
"""How long the work of these names takes in the database."""


@dataclass
class Options:
    """The servers and topics. The log and the outbox are in `shop`."""

    shop: str
    brokers: str
    orders: str
    payments: str
    invoices: str
    stock: str = ""
    service: str = ""
    """The address of a schema registry or a gRPC service."""
    handler: dict = field(default_factory=dict)
    """The options of the handler of `orders`."""


class Application:
    def __init__(self, options: Options) -> None:
        self.options = options
        self.attempts: list[str] = []
        self.shop = PostgreSQL("shop", options.shop)
        self.stock = PostgreSQL("stock", options.stock) if options.stock else None
        self.events = Kafka("events", options.brokers, outbox=self.shop)
        participants = [self.shop, self.events, *filter(None, [self.stock])]
        self.coordinator = Coordinator(options.shop, cluster="shop", participants=participants)
        self.sagas = Sagas(self.coordinator, service="shop")
        self._tasks: list[asyncio.Task] = []
        self._declare_sagas()
        self._declare_handlers()

    def _declare_sagas(self) -> None:
        sagas = self.sagas

        @sagas.step(transactional=True, harmless=True, attempts=20)
        async def charge(name: str) -> None:
            await self._work(name)

        @sagas.step(harmless=True, attempts=20)
        def call_bank(name: str) -> None:
            self._hang(name)

        @sagas.step(transactional=True, harmless=True, attempts=20)
        def book_and_call_bank(name: str) -> None:
            self._work_in_thread(name)
            self._hang(name)

        @sagas.step(transactional=True, harmless=True)
        def pack(name: str) -> None:
            self._work_in_thread(name)

        @sagas.saga(name="bill")
        async def bill(name: str) -> None:
            steps = {"hung step": call_bank, "hung transaction": book_and_call_bank}
            await steps.get(name, charge)(name)

        @sagas.saga(name="ship")
        async def ship(name: str) -> None:
            if name == "event":
                await sagas.event("reserved")
            await pack(name)

        self._functions = {"bill": bill, "ship": ship}

    def _declare_handlers(self) -> None:
        options = self.options

        async def handle(record) -> None:
            await self._work(record.value)

        def handle_in_thread(record) -> None:
            if record.value == "hung record":
                self._hang(record.value)
            self._work_in_thread(record.value)

        common = {"value_deserializer": self._deserialize, "heartbeat_interval_ms": 300}
        declare = self.events.consumer(options.orders, options.orders, **common, **options.handler)
        declare(handle_in_thread if options.handler.get("blocking") else handle)
        self.events.consumer(options.payments, options.payments, **common)(handle_in_thread)

    # The work.

    async def _work(self, name: str) -> None:
        connection = await self.shop.connection()
        self.attempts.append(name)
        await connection.execute(INSERT, (name, SECONDS.get(name, 0.0)))
        if name == "reservation":
            await (await self.stock.connection()).execute("INSERT INTO entry DEFAULT VALUES")
        elif name == "empty saga id":
            await self._functions["ship"].with_id("").start(name)
        elif name == "empty key":
            async with self.coordinator.transaction(key="", propagation="requires_new"):
                pass
        elif name == "grpc":
            import grpc

            direct = [("grpc.enable_http_proxy", 0)]
            async with grpc.aio.insecure_channel(self.options.service, direct) as channel:
                await channel.unary_unary("/bank/charge")(b"order")

    def _work_in_thread(self, name: str) -> None:
        self.shop.blocking.connection().execute(INSERT, (name, 0.0))

    def _hang(self, name: str) -> None:
        """Wait like a network call without a timeout."""
        self.attempts.append(name)
        _silent.recv(1)

    def _deserialize(self, value: bytes) -> str:
        if value == b"registry":
            from confluent_kafka.schema_registry import SchemaRegistryClient

            self.attempts.append("registry")
            config = {"url": f"http://{self.options.service}", "max.retries": 0}
            with SchemaRegistryClient(config) as client:
                client.get_schema(1)
        return value.decode()

    # Commands.

    async def count_attempts(self, name: str) -> int:
        return self.attempts.count(name)

    async def spawn(self, command: str, *arguments: object) -> None:
        """Run a command in the background. A failure is printed, and leaves its rows missing."""
        task = asyncio.create_task(getattr(self, command)(*arguments))
        task.add_done_callback(lambda _: task.cancelled() or task.result())
        self._tasks.append(task)

    async def consume(self) -> None:
        await run_consumers(self.coordinator, relay=True)

    async def request(self, name: str, count: int) -> None:
        @self.coordinator.transactional
        async def serve() -> None:
            await self._work(name)

        await asyncio.gather(*(serve() for _ in range(count)))

    async def start(self, function: str, name: str, count: int) -> list[str]:
        starts = (self._functions[function].start(name) for _ in range(count))
        return [handle.id for handle in await asyncio.gather(*starts)]

    async def enqueue(self, function: str, name: str, count: int) -> None:
        for first in range(0, count, 100):
            batch = range(count)[first : first + 100]
            await asyncio.gather(*(self._functions[function].enqueue(name) for _ in batch))

    async def crash_after_decision(self, saga: str) -> None:
        """Commit a record and an event, and leave a branch prepared in `stock`."""
        async with crash_at(self.coordinator, "decide:after"), self.coordinator.transaction():
            await self._work("reservation")
            await self.events.send(self.options.invoices, b"reserved")
            await self.sagas.handle(saga).send("reserved")

    async def serve(self) -> None:
        await self.coordinator.open()
        while line := await asyncio.to_thread(sys.stdin.readline):
            command, *arguments = json.loads(line)
            result = await getattr(self, command)(*arguments)
            print(json.dumps({"result": result}), flush=True)
        os._exit(0)  # the test has ended, and hung threads must not keep the process


if __name__ == "__main__":
    _silent, _peer = socket.socketpair()
    asyncio.run(Application(Options(**json.loads(sys.argv[1]))).serve())
