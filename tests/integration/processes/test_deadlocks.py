"""A cycle of lock waits between two processes and two servers is broken, on every log."""

from __future__ import annotations

import asyncio
import sys
import time
from subprocess import PIPE

import pytest

from syncpoint import Coordinator, TransactionAborted
from syncpoint.postgres import PostgreSQL
from tests.support.coordinator.deadlock_detection import detects_deadlocks
from tests.support.marks import long_except
from tests.support.servers.clusters import STORES, shared_log
from tests.support.servers.postgres import query
from tests.support.waiting import PATIENCE, until

pytestmark = detects_deadlocks

ADD = "UPDATE account SET balance = balance + {} WHERE id = 'alice'"
REFUND = f"""
import asyncio, sys
from syncpoint import Coordinator, TransactionAborted
from syncpoint.postgres import PostgreSQL

east, west = PostgreSQL("east", sys.argv[2]), PostgreSQL("west", sys.argv[3])
coordinator = Coordinator(sys.argv[1], cluster="bank", participants=[east, west])

@coordinator.transactional(timeout={PATIENCE})
async def refund():
    await (await west.connection()).execute("{ADD.format(-1)}")
    print("holds", flush=True)
    await asyncio.to_thread(sys.stdin.readline)
    await (await east.connection()).execute("{ADD.format(1)}")

async def main():
    async with coordinator:
        while await asyncio.to_thread(sys.stdin.readline):
            try:
                await refund()
                print("committed", flush=True)
            except TransactionAborted as error:
                print(error.retryable, repr(str(error)), flush=True)

asyncio.run(main())
"""


@pytest.mark.parametrize("store", long_except(("sqlite", *STORES), "sqlite", "postgresql"))
async def test_cycle_across_processes_aborts_the_younger_transaction(
    store, database, second_database, request, tmp_path, record_property
):
    log = f"sqlite:///{tmp_path}/log.db" if store == "sqlite" else shared_log(store, request)
    east, west = PostgreSQL("east", database), PostgreSQL("west", second_database)
    coordinator = Coordinator(log, cluster="bank", participants=[east, west])

    async def advance_other() -> str:
        started = time.time()
        await until(lambda: time.time() > started + 0.002)  # ages are compared in milliseconds
        other.stdin.write(b"\n")
        return (await other.stdout.readline()).decode().strip()

    @coordinator.transactional(timeout=PATIENCE)
    async def pay(*, is_older: bool) -> None:
        await (await east.connection()).execute(ADD.format(-10))
        if is_older:
            assert await advance_other() == "holds"
        connection = await west.connection()
        outcomes.append(asyncio.create_task(advance_other()))
        started = time.monotonic()
        try:
            await connection.execute(ADD.format(10))
        finally:
            record_property("seconds to break the cycle", round(time.monotonic() - started, 3))

    outcomes: list[asyncio.Task[str]] = []
    async with coordinator:
        arguments = "-c", REFUND, log, database, second_database
        other = await asyncio.create_subprocess_exec(
            sys.executable, *arguments, stdin=PIPE, stdout=PIPE
        )
        try:
            await pay(is_older=True)
            there = await outcomes[0]
            assert there.startswith("True ")

            assert await advance_other() == "holds"
            held = time.time()
            await until(lambda: time.time() > held + 0.002)
            with pytest.raises(TransactionAborted) as here:
                await pay(is_older=False)
            assert here.value.retryable and await outcomes[1] == "committed"
            members = coordinator._require_engine().members

            async def has_withdrawn() -> bool:
                return not await members.read_waits()

            await until(has_withdrawn)
        finally:
            other.stdin.close()
            await other.wait()
    for message in (there, str(here.value)):
        for part in ("deadlock detected", "pay", "refund", "east", "west", "UPDATE account"):
            assert part in message
    select = "SELECT balance FROM account WHERE id = 'alice'"
    assert (query(database, select), query(second_database, select)) == ([(91,)], [(109,)])
