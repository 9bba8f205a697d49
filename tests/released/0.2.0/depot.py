"""A service written for 0.2.0 that uses transactions, idempotency keys, locks and sagas.

`python depot.py` reads one JSON array `[command, *arguments]` per line and prints one JSON object
per line: `{"result": ...}` or `{"error": class name, "message": ...}`.

`python depot.py POINT,FUNCTION,NAME ...` calls each function in a child process that is killed
at that failpoint.

Environment:
    SYNCPOINT_LOG, ACCOUNTS_URL, LEDGER_URL: The decision log and two PostgreSQL databases.
    DEPOT_HOLD: If set, the process runs no recovery, and its sagas block in `gate` and in sleeps.
"""

from __future__ import annotations

import asyncio
import json
import os
import signal
import sys
from dataclasses import dataclass
from typing import Any

import msgspec
import psycopg

from syncpoint import Coordinator, Sagas, Settings
from syncpoint.coordinator.runtime import failpoint
from syncpoint.postgres import PostgreSQL

try:
    from syncpoint import SagaLock
except ImportError:  # 0.2.0
    from syncpoint.saga.locks import SagaLock

HOLD = bool(os.environ.get("DEPOT_HOLD"))
ACCOUNTS_URL = os.environ["ACCOUNTS_URL"]
BOOK = "INSERT INTO booking VALUES (%s, %s)"  # no unique key, so a repeated write is visible

accounts = PostgreSQL("accounts", ACCOUNTS_URL, pool_size=4)
ledger = PostgreSQL("ledger", os.environ["LEDGER_URL"], pool_size=4)
coordinator = Coordinator(
    os.environ["SYNCPOINT_LOG"],
    cluster="shop",
    participants=[accounts, ledger],
    settings=Settings(sweep_interval=0.2),
)
sagas = Sagas(coordinator)


@dataclass
class Receipt:
    name: str
    amount: int


@dataclass
class Approval:
    by: str


async def book(name: str, amount: int) -> None:
    for database in (accounts, ledger):
        connection = await database.connection()
        await connection.execute(BOOK, (name, amount))


# Transactions.


@coordinator.transactional
async def transfer(name: str) -> None:
    await book(name, 1)


@coordinator.transactional(idempotency_key=lambda name, amount=7: name, record_result=True)
async def pay(name: str, amount: int = 7) -> Receipt:
    await book(name, amount)
    return Receipt(name, amount)


@coordinator.transactional(idempotency_key=lambda name: name)
async def note(name: str) -> None:
    await book(name, 1)


@coordinator.transactional(lock=lambda name: name)
async def locked_transfer(name: str) -> None:
    await book(name, 1)


@coordinator.transactional
async def transfer_and_order(name: str) -> None:
    await book(name, 1)
    await order.with_id(name).start(name, "plain")


# Sagas.


class Declined(Exception):
    """The payment was refused."""


@sagas.step(transactional=True)
async def reserve(name: str, deterministic_values: str) -> int:
    await book(f"reserve {name}", 1)
    return 11


@reserve.compensation
async def release(result: int, name: str, deterministic_values: str) -> None:
    await book(f"release {name}", result)


@sagas.step(harmless=True)
async def gate(name: str) -> None:
    await block(name, sagas.idempotency_key())


async def block(name: str, key: str) -> None:
    with open(f"{name}.attempts", "a") as file:  # noqa: ASYNC230
        file.write(f"{key}\n")
    if HOLD:
        await asyncio.Event().wait()


@sagas.step(barrier=accounts)
async def pack(name: str, blocks_in: str) -> int:
    async with await psycopg.AsyncConnection.connect(ACCOUNTS_URL) as connection:  # noqa: SIM117
        async with sagas.barrier(connection) as row:
            await connection.execute(BOOK, (f"pack {name}", 1))
            row.result(3)
    if blocks_in == "step":  # committed in the database, but not in the journal
        await block(name, sagas.idempotency_key())
    return 3


@pack.compensation
async def unpack(result: int, name: str, blocks_in: str) -> None:
    async with await psycopg.AsyncConnection.connect(ACCOUNTS_URL) as connection:  # noqa: SIM117
        async with sagas.barrier(connection):
            await connection.execute(BOOK, (f"unpack {name}", result))
    if blocks_in == "compensation":
        await block(name, sagas.idempotency_key())


@sagas.step(transactional=True, pivot=True, errors=(Declined,))
async def charge(name: str, amount: int) -> Receipt:
    if amount < 0:
        raise Declined(name)
    await book(f"charge {name}", amount)
    return Receipt(name, amount)


@sagas.saga
async def order(name: str, kind: str) -> Receipt:
    # A replay that computes other values than the first run parks the saga.
    await reserve(name, f"{sagas.now()} {sagas.uuid()} {sagas.random()}")
    if kind == "gate":
        await gate(name)
    elif kind == "short sleep":
        await asyncio.sleep(3600 if HOLD else 0.01)
    elif kind == "long sleep":
        await asyncio.sleep(3600)
    elif kind in ("step", "compensation"):
        await pack(name, kind)
    return await charge(name, -1 if kind in ("declined", "compensation") else 5)


@sagas.step(transactional=True, harmless=True)
async def stamp(name: str, lock: SagaLock) -> None:
    await accounts.connection(lock=lock)
    await book(f"stamp {name}", 1)


@sagas.saga
async def purchase(name: str, gated: bool) -> Receipt:
    lock = await sagas.lock(f"purchase/{name}")
    await stamp(name, lock)
    if gated:
        await gate(name)
    sagas.progress("needs approval")
    approval = await sagas.event("approved", Approval, timeout=3600)
    sagas.progress(f"approved by {approval.by}")
    deposit = await sagas.event("paid", int)
    balance = await sagas.event("paid", int)
    await stamp(name, lock)  # the lock is still valid in the process that took over
    return await charge(name, deposit * 100 + balance)


# Commands.

held_locks: dict[str, tuple[Any, asyncio.Event, asyncio.Task[None]]] = {}


async def acquire(name: str, ttl: float, wait: float) -> int:
    """Hold the lock in a task of its own until `unlock`, and return the token."""
    acquired, released = asyncio.get_running_loop().create_future(), asyncio.Event()

    async def hold() -> None:
        async with coordinator.lock(name, ttl=ttl, wait=wait) as lock:
            acquired.set_result(lock)
            await released.wait()

    task = asyncio.create_task(hold())
    await asyncio.wait([acquired, task], return_when=asyncio.FIRST_COMPLETED)
    if task.done():
        task.result()
    held_locks[name] = acquired.result(), released, task
    return acquired.result().token


async def write_fenced(name: str, booking: str) -> None:
    async with accounts.fenced(held_locks[name][0]) as connection:
        await connection.execute(BOOK, (booking, 1))


async def unlock(name: str) -> None:
    _, released, task = held_locks.pop(name)
    released.set()
    await task


async def start(function: str, name: str, argument: Any) -> None:
    await {"order": order, "purchase": purchase}[function].with_id(name).start(name, argument)


async def ask_saga(name: str, method: str, *arguments: Any) -> Any:
    return await getattr(sagas.handle(name), method)(*arguments)


async def send(name: str, event: str, value: Any, key: str) -> None:
    await sagas.send(name, event, value, key=key)


COMMANDS: dict[str, Any] = {
    "transfer": transfer,
    "pay": pay,
    "note": note,
    "locked_transfer": locked_transfer,
    "transfer_and_order": transfer_and_order,
    "status": coordinator.status,
    "acquire": acquire,
    "write_fenced": write_fenced,
    "unlock": unlock,
    "start": start,
    "saga": ask_saga,
    "send": send,
}


async def serve() -> None:
    await coordinator.open(sweep=not HOLD)
    while line := await asyncio.to_thread(sys.stdin.readline):
        name, *arguments = json.loads(line)
        try:
            response = {"result": await COMMANDS[name](*arguments)}
        except Exception as error:
            response = {"error": type(error).__name__, "message": str(error)}
        print(msgspec.json.encode(response).decode(), flush=True)
    await coordinator.close()


async def crash(point: str, function: str, name: str) -> None:
    await coordinator.open(sweep=False)
    failpoint.install(lambda reached: reached != point or os.kill(os.getpid(), signal.SIGKILL))
    await COMMANDS[function](name)


def crash_in_child(point: str, function: str, name: str) -> None:
    if (child := os.fork()) == 0:
        asyncio.run(crash(point, function, name))
        os._exit(0)
    assert os.waitstatus_to_exitcode(os.waitpid(child, 0)[1]) == -signal.SIGKILL, name


if __name__ == "__main__":
    for specification in sys.argv[1:]:
        crash_in_child(*specification.split(","))
    if len(sys.argv) == 1:
        asyncio.run(serve())
