"""A service written for 0.5.0 whose sagas wait in different ways until the file `open` exists.

It runs in its data directory, on the log LOG_URL and the databases STOCK_URL and LEDGER_URL, with
the line protocol of `0.2.0/depot.py`. Its timers last PAUSE seconds. With the argument `web`, the
process neither runs sagas nor recovers transactions.
"""

from __future__ import annotations

import asyncio
import json
import os
import signal
import sys
from datetime import datetime, timedelta
from pathlib import Path

from helpers import Declined, wait_for_activity, wait_until

from syncpoint import (
    Coordinator,
    LogUnavailable,
    OutcomeUnknown,
    Sagas,
    Settings,
    TransactionAborted,
)
from syncpoint.coordinator.runtime import failpoint
from syncpoint.postgres import PostgreSQL

IS_WORKER = sys.argv[1:] != ["web"]
PAUSE = float(os.environ["PAUSE"])
ATTEMPTS = 1000
FAIL_AS_IN_OUTAGE = "DO 'BEGIN RAISE cannot_connect_now; END'"

databases = [PostgreSQL(name, os.environ[f"{name.upper()}_URL"]) for name in ("stock", "ledger")]
coordinator = Coordinator(
    os.environ["LOG_URL"],
    cluster="warehouse",
    service="warehouse",
    participants=databases,
    settings=Settings(drain_timeout=0.5),  # the step that holds the crane does not end
)
sagas = Sagas(coordinator, service="warehouse", run=IS_WORKER)
crane = sagas.limit("crane", concurrency=1)
requests: list[asyncio.Task[object]] = []


async def is_open() -> bool:
    return await asyncio.to_thread(Path("open").exists)


async def write(name: str) -> None:
    """Write to each database. Nothing is unique, so a repeated write is visible."""
    for database in databases:
        connection = await database.connection()
        await connection.execute("INSERT INTO booking (name) VALUES (%s)", (name,))


def record_call(name: str) -> None:
    """Record the idempotency key of a step's attempt, as a provider would."""
    with Path("calls.jsonl").open("a") as calls:
        calls.write(json.dumps([name, sagas.idempotency_key()]) + "\n")


@coordinator.transactional(idempotency_key=lambda name: name, record_result=True)
async def pay(name: str) -> str:
    await write(f"{name} paid")
    await approval.with_id(name).enqueue(name)
    await sagas.send(name, "approved", True)
    return f"receipt for {name}"


@sagas.step(transactional=True, attempts=ATTEMPTS)
async def book(name: str) -> None:
    await write(name)


@book.compensation
async def undo(result: None, name: str) -> None:
    await write(f"{name} undone")


@sagas.step(harmless=True)
async def check_open() -> bool:
    return await is_open()


@sagas.step(harmless=True, attempts=ATTEMPTS)
async def call_carrier(name: str) -> None:
    record_call(name)
    if not await is_open():
        raise ConnectionRefusedError


@sagas.step(transactional=True, pivot=True, attempts=ATTEMPTS)
async def book_after_outage(name: str) -> None:
    record_call(name)
    await write(name)
    if not await is_open():
        connection = await databases[0].connection()
        await connection.execute(FAIL_AS_IN_OUTAGE)


@sagas.step(harmless=True, limit=crane)
async def lift(name: str) -> None:
    record_call(name)
    while not await is_open():
        await asyncio.sleep(0.1)


@sagas.saga
async def order(name: str) -> None:
    await book(name)


@sagas.saga
async def sleeping(name: str) -> None:
    while not await check_open():
        await asyncio.sleep(PAUSE)
    await book(name)


@sagas.saga
async def retrying(name: str) -> None:
    await call_carrier(name)
    await book(name)


@sagas.saga
async def outage(name: str) -> None:
    await book_after_outage(name)


@sagas.saga
async def limited(name: str) -> None:
    await lift(name)
    await book(name)


@sagas.saga
async def approval(name: str) -> str:
    await sagas.event("approved", bool)
    await book(name)
    return name


@sagas.saga
async def parent(name: str) -> None:
    child = await approval(f"{name} child")
    await book(child.removesuffix(" child"))


@sagas.saga(errors=[Declined])
async def declined(name: str) -> None:
    await book(name)
    await sagas.event("approved", bool)
    raise Declined


@sagas.saga
async def holder(name: str, aisle: str) -> None:
    await sagas.lock(aisle)
    await sagas.event("approved", bool)
    await book(name)


@sagas.saga
async def waiter(name: str, aisle: str) -> None:
    await sagas.lock(aisle, wait=3600)
    await book(name)


@sagas.saga(cron="* * * * * *", catch_up=1000)
async def tick(due: datetime) -> None:
    await book(f"tick {due.timestamp():.0f}")


async def start(batch: str) -> None:
    """Start a saga for each way of waiting."""
    for saga in (sleeping, retrying, outage, limited, approval, parent, declined):
        name = f"{batch} {saga.name}"
        await saga.with_id(name).start(name)
    holding = await holder.with_id(f"{batch} holder").start(f"{batch} holder", batch)
    await wait_for_activity(holding, "approved")
    await waiter.with_id(f"{batch} waiter").start(f"{batch} waiter", batch)


async def enqueue(batch: str) -> None:
    await order.with_id(f"{batch} queued").enqueue(f"{batch} queued")
    await sagas.enqueue("order", {"name": f"{batch} named"}, id=f"{batch} named")
    await order.with_id(f"{batch} delayed").at(timedelta(seconds=PAUSE)).enqueue(f"{batch} delayed")


async def wait_until_unloaded(saga: str) -> None:
    async def has_due_time() -> bool:
        run = await sagas._runtime.engine().journal.find_saga(saga)
        return run.due_ms > 0

    await wait_until(has_due_time)


async def approve(batch: str) -> None:
    """Send the events that a batch waits for. A parent gets none, since its child must wake it."""
    for function in ("approval", "declined", "holder"):
        await sagas.send(f"{batch} {function}", "approved", True, key=batch)
    (caller,) = await sagas.list(prefix=f"{batch} parent")
    await wait_until(lambda: sagas.list(prefix=caller.run))
    (child,) = await sagas.list(prefix=caller.run)
    await sagas.send(child.id, "approved", True, key=batch)


async def list_unfinished() -> list[str]:
    return [saga.id for saga in await sagas.list(include_ended=False)]


async def stop_during_payment(name: str, point: str, number: int) -> None:
    """Begin a payment, and send this process a signal once a transaction reaches the failpoint."""
    failpoint.install(lambda reached: reached == point and os.kill(os.getpid(), number))
    requests.append(asyncio.create_task(run_command("pay", name)))


COMMANDS = {
    "pay": pay,
    "start": start,
    "enqueue": enqueue,
    "wait_until_unloaded": wait_until_unloaded,
    "approve": approve,
    "unfinished": list_unfinished,
    "stop_during_payment": stop_during_payment,
}


async def run_command(name: str, *arguments: object) -> object:
    """Repeat a command until it succeeds, since the log can time out on an overloaded machine."""
    while True:
        try:
            return await COMMANDS[name](*arguments)
        except (LogUnavailable, OutcomeUnknown, TransactionAborted) as error:
            print(f"{name} is repeated: {error}", file=sys.stderr)
            await asyncio.sleep(0.5)


async def main() -> None:
    loop = asyncio.get_running_loop()
    lines = asyncio.StreamReader()
    await loop.connect_read_pipe(lambda: asyncio.StreamReaderProtocol(lines), sys.stdin)
    loop.add_signal_handler(signal.SIGTERM, lines.feed_eof)
    await coordinator.open(sweep=IS_WORKER)
    async for line in lines:
        name, *arguments = json.loads(line)
        print(json.dumps({"result": await run_command(name, *arguments)}), flush=True)
    await asyncio.gather(*requests)
    await coordinator.close()


if __name__ == "__main__":
    asyncio.run(main())
