"""One process of the soak's service. It uses only the public API, so it also runs on a release.

Its connection to the run carries the clients' requests and the calls to an external provider. On
SIGTERM it finishes its requests and closes the coordinator. It exits at once if the run has died.
"""

from __future__ import annotations

import asyncio
import ctypes
import itertools
import logging
import os
import signal
import sys
from collections.abc import Awaitable, Callable
from datetime import datetime, timedelta

import msgspec
import psycopg
from aiokafka import ConsumerRecord
from psycopg.errors import ReadOnlySqlTransaction

import syncpoint
from syncpoint import Coordinator, LockLost, OutcomeUnknown, Sagas, Settings, TransactionError
from syncpoint.kafka import Consumer, Kafka, Relay
from syncpoint.postgres import PostgreSQL
from syncpoint.schema import schema_statements
from tests.faults.timing import pace, pace_blocking
from tests.faults.torture.contention.workload import ContentionWorkload
from tests.faults.torture.soak.model import (
    ACCOUNTS,
    LEDGER,
    MINOR_TOPIC,
    PAYMENT_LIMIT,
    POOL_SIZE,
    PR_SET_PDEATHSIG,
    SCHEDULE_INTERVAL,
    SETTINGS,
    SURGE_STATEMENT_SECONDS,
    SURGE_TIMEOUT,
    TOPIC,
    Call,
    Configure,
    Leaks,
    LoopEnded,
    Message,
    Plan,
    Ready,
    Request,
    Response,
    VersionedCodec,
    decode_message,
    encode_message,
    kind_of,
)
from tests.support.held_resources import find_leaks, tracking

SAGA_DELAY = timedelta(seconds=4)
RETRY_DELAY = 0.5


class Channel:
    """The connection to the run."""

    def __init__(self) -> None:
        self.requests: set[asyncio.Task[None]] = set()
        self._numbers = itertools.count()
        self._calls: dict[int, asyncio.Event] = {}
        self._busy_seconds = 0.0

    async def connect(self) -> None:
        self._loop = asyncio.get_running_loop()
        self._reader, self._writer = await asyncio.open_connection("127.0.0.1", plan.port)

    def send(self, message: Message) -> None:
        self._writer.write(encode_message(message))

    async def call_provider(self, work: str) -> None:
        call = Call(next(self._numbers), work, sagas.idempotency_key())
        self._calls[call.number] = asyncio.Event()
        self.send(call)
        await self._calls[call.number].wait()

    def call_provider_blocking(self, work: str) -> None:
        asyncio.run_coroutine_threadsafe(self.call_provider(work), self._loop).result()

    async def serve(self) -> None:
        async for line in self._reader:
            match decode_message(line):
                case Request() as request:
                    self._start(respond(request))
                case Leaks():
                    self._start(self._report_leaks())
                case Call(number=number):
                    self._calls.pop(number).set()
                case Configure(key_version=int(version)):
                    codec.version = version
                case Configure(busy_seconds=float(seconds)):
                    self._busy_seconds = seconds
                    self._block_loop()
        os._exit(1)  # in a pid namespace, the run is not the parent

    def _start(self, work: Awaitable[None]) -> None:
        task = asyncio.ensure_future(work)
        self.requests.add(task)
        task.add_done_callback(self.requests.discard)

    async def _report_leaks(self) -> None:
        self.send(Leaks(tuple(await find_leaks(coordinator))))

    def _block_loop(self) -> None:
        if self._busy_seconds:
            pace_blocking(self._busy_seconds)
            asyncio.get_running_loop().call_soon(self._block_loop)


plan = msgspec.json.decode(sys.argv[1], type=Plan)
channel = Channel()
codec = VersionedCodec(plan.key_version)
accounts = PostgreSQL(ACCOUNTS, plan.urls[ACCOUNTS], pool_size=POOL_SIZE)
ledger = PostgreSQL(LEDGER, plan.urls[LEDGER], pool_size=POOL_SIZE)
if plan.has_outbox:
    events = Kafka("events", plan.brokers, mode="outbox", outbox=accounts)
else:
    events = Kafka("consumed-events", plan.brokers, mode="prepared")
participants = [accounts, ledger, events]
if plan.extra_participant:
    participants.append(PostgreSQL(plan.extra_participant, plan.urls[plan.extra_participant]))

settings = Settings(**{**SETTINGS, "key_retention": plan.key_retention})
coordinator = Coordinator(
    plan.log, cluster="shop", participants=participants, settings=settings, payload_codec=codec
)
sagas = Sagas(coordinator, service="shop")
payments = sagas.limit("payments", concurrency=PAYMENT_LIMIT)
contention = ContentionWorkload(coordinator, sagas, ledger, plan.name)


async def write_effect(database: PostgreSQL, work: str, name: str) -> None:
    connection = await database.connection()
    await connection.execute("INSERT INTO effect VALUES (%s, %s)", (work, name))


@coordinator.transactional
async def transfer(work: str) -> None:
    await write_effect(accounts, work, "debit")
    await write_effect(ledger, work, "credit")


@coordinator.transactional(idempotency_key=lambda work: work, record_result=True)
async def transfer_once(work: str) -> None:
    await transfer(work)


@coordinator.transactional(timeout=SURGE_TIMEOUT, attempts=3)
async def transfer_slowly(work: str) -> None:
    for database, name in (accounts, "debit"), (ledger, "credit"):
        await write_effect(database, work, name)
        connection = await database.connection()
        await connection.execute("SELECT pg_sleep(%s)", (SURGE_STATEMENT_SECONDS,))


async def increment(work: str) -> None:
    async with coordinator.lock("counter", wait=5, ttl=8) as lock, coordinator.transaction():
        connection = await accounts.connection(lock=lock)
        cursor = await connection.execute("SELECT value FROM counter")
        (value,) = await cursor.fetchone()
        await connection.execute("UPDATE counter SET value = %s", (value + 1,))
        await write_effect(accounts, work, "increment")


@coordinator.transactional
async def publish(work: str) -> None:
    await write_effect(accounts, work, "sent")
    topic = MINOR_TOPIC if kind_of(work) == "click" else TOPIC
    await events.send(topic, value=work.encode(), key=work.encode())


async def consume(record: ConsumerRecord) -> None:
    await write_effect(ledger, record.value.decode(), "consumed")


@sagas.step(pivot=True)
async def ship(work: str) -> None:
    await channel.call_provider(work)


@sagas.step(pivot=True, limit=payments)
async def charge(work: str) -> None:
    await channel.call_provider(work)


@sagas.step(pivot=True)
def send_mail(work: str) -> None:
    channel.call_provider_blocking(work)


@sagas.step(transactional=True, retriable=True)
async def book(work: str) -> None:
    await write_effect(accounts, work, "booked")


@sagas.step(transactional=True, harmless=True)
async def draw_invoice_number() -> int:
    connection = await accounts.connection()
    cursor = await connection.execute("SELECT nextval('invoice_number')")
    (number,) = await cursor.fetchone()
    return number


@sagas.step(pivot=True)
async def pay_invoice(work: str, number: int) -> None:
    await channel.call_provider(work)


@sagas.step(harmless=True, exhausted="compensate")
async def price(work: str) -> None:
    if kind_of(work) == "broken-checkout":
        raise KeyError("currency")


@sagas.step(transactional=True)
async def open_purchase(work: str) -> None:
    await write_effect(accounts, work, "opened")


@open_purchase.compensation
async def cancel_purchase(result: None, work: str) -> None:
    await write_effect(accounts, work, "cancelled")


@sagas.step(transactional=True, harmless=True)
async def note_charge(work: str) -> None:
    await write_effect(ledger, work, "charged")


@sagas.step(transactional=True, pivot=True, exhausted="park")  # not the default of 0.9.0
async def confirm_purchase(work: str) -> None:
    await write_effect(accounts, work, "confirmed")
    connection = await ledger.connection()
    await connection.execute("INSERT INTO receipt VALUES (%s)", (work,))


@sagas.saga
async def purchase(work: str) -> None:
    await open_purchase(work)
    await pace(SAGA_DELAY.total_seconds())
    await note_charge(work)
    await confirm_purchase(work)


@sagas.saga
async def checkout(work: str) -> None:
    await price(work)
    await ship(work)
    await book(work)


@sagas.saga
async def invoice(work: str) -> None:
    await sagas.event("approved", bool)
    await pay_invoice(work, await draw_invoice_number())
    await book(work)


@sagas.saga
async def order(work: str) -> None:
    await ship(work)
    await book(work)


@sagas.saga
async def payment(work: str) -> None:
    await charge(work)
    await book(work)


@sagas.saga
async def mailing(work: str) -> None:
    await send_mail(work)
    await book(work)


@sagas.saga(cron=f"*/{SCHEDULE_INTERVAL} * * * * *")
async def subscription(due: datetime) -> None:
    work = f"schedule/{due.timestamp():.0f}"
    await ship(work)
    await book(work)


HANDLERS: dict[str, Callable[[str], Awaitable[object]]] = {
    "transfer": transfer,
    "key": transfer_once,
    "repeat": transfer_once,
    "lock": increment,
    "event": publish,
    "click": publish,
    "saga": lambda work: order.with_id(work).enqueue(work),
    "limit": lambda work: payment.with_id(work).enqueue(work),
    "backlog": lambda work: order.with_id(work).enqueue(work),
    "mail": lambda work: mailing.with_id(work).enqueue(work),
    "slow-saga": lambda work: order.with_id(work).start(work),
    "crashed-transfer": transfer,
    "crashed-saga": lambda work: order.with_id(work).start(work),
    "held-transfer": transfer,
    "surge": transfer_slowly,
    "invoice": lambda work: invoice.with_id(work).start(work),
    "approval": lambda work: sagas.send(work, "approved", True),
    "delayed-saga": lambda work: order.with_id(work).at(SAGA_DELAY).enqueue(work),
    "checkout": lambda work: checkout.with_id(work).enqueue(work),
    "broken-checkout": lambda work: checkout.with_id(work).enqueue(work),
    "purchase": lambda work: purchase.with_id(work).enqueue(work),
    "hold": contention.hold,
    "sweep": lambda _: coordinator.recover(),
}
NOT_IDEMPOTENT = (transfer, transfer_slowly, increment, publish)


async def respond(request: Request) -> None:
    """Run a request, and retry it for as long as that is safe, unless it is part of a surge."""
    handler = HANDLERS[request.kind]
    while True:
        try:
            await handler(request.key or request.work)
        except (TransactionError, psycopg.OperationalError, ReadOnlySqlTransaction) as error:
            is_in_doubt = isinstance(error, OutcomeUnknown | LockLost) and handler in NOT_IDEMPOTENT
            channel.send(Response(request.work, repr(error), is_in_doubt))
            if is_in_doubt or request.kind == "surge":
                return
            await pace(RETRY_DELAY)
        else:
            channel.send(Response(request.work))
            return


async def run_loop() -> None:
    """Run the relay or the consumer. Neither is restarted, because each must outlive any fault."""
    try:
        if plan.loop == "relay":
            await Relay(coordinator, events).run()
        elif plan.loop == "consumer":
            await Consumer(coordinator, events, [TOPIC, MINOR_TOPIC], group="ledger").run(consume)
    except Exception as error:
        logging.exception("the %s ended", plan.loop)
        channel.send(LoopEnded(repr(error)))


def create_tables() -> None:
    with psycopg.connect(plan.urls[ACCOUNTS]) as connection:
        for statement in schema_statements(coordinator, participants=[ACCOUNTS, events.name]):
            connection.execute(statement)


async def main() -> None:
    stop = asyncio.Event()
    asyncio.get_running_loop().add_signal_handler(signal.SIGTERM, stop.set)
    await channel.connect()
    async with asyncio.TaskGroup() as group:
        serving = group.create_task(channel.serve())
        async with coordinator:
            background = group.create_task(run_loop())
            channel.send(Ready(int(os.readlink("/proc/self")), syncpoint.__file__))
            await stop.wait()
            while channel.requests:
                await asyncio.wait(channel.requests)
            background.cancel()
            await asyncio.wait([background])
        serving.cancel()


if __name__ == "__main__":
    ctypes.CDLL(None).prctl(PR_SET_PDEATHSIG, signal.SIGKILL)
    logging.basicConfig(format="%(asctime)s %(levelname)s %(name)s %(message)s")
    logging.getLogger("syncpoint").setLevel(logging.INFO)
    if plan.creates_tables:
        create_tables()
    with tracking():
        asyncio.run(main())
