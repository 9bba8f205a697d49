"""Start a transaction that hangs, let a client wait for its row, and abort it as an operator."""

from __future__ import annotations

import asyncio
import sys
from contextlib import asynccontextmanager

import psycopg

from syncpoint._operations.admin.lock_holders import list_open_work
from syncpoint._operations.admin.resolve import parse_order, resolve
from tests.support.operations import hanging_owner
from tests.support.operations.hanging_owner import DEBIT
from tests.support.servers.postgres import query
from tests.support.waiting import until

WAITING = "SELECT 1 FROM pg_stat_activity WHERE wait_event_type = 'Lock'"


async def abort(operator, transaction, **options):
    order = parse_order(transaction, "abort", None, "it blocks others", by="ann")
    return await resolve(operator, order, **options)


async def find_published(operator, *, count=1, is_identified=True):
    """Wait until `count` sessions are published, and return their transaction's id."""

    async def read():
        work = list_open_work(await operator._require_engine().members.peek())
        sessions = [session for _, flight in work for session in flight.sessions]
        is_ready = not (is_identified and any(each.needs_transaction for each in sessions))
        return len(sessions) == count and is_ready and work[0][1].transaction

    return await until(read)


@asynccontextmanager
async def waiting_client(url):
    """Yield the task of another session's debit, once it waits for the row."""
    async with await psycopg.AsyncConnection.connect(url, autocommit=True) as connection:
        waiter = asyncio.create_task(connection.execute(DEBIT))
        try:
            await until(lambda: query(url, WAITING))
            yield waiter
        finally:
            waiter.cancel()
            await asyncio.wait({waiter})


@asynccontextmanager
async def owner_process(log, url, *statement):
    process = await asyncio.create_subprocess_exec(
        sys.executable,
        "-m",
        hanging_owner.__name__,
        log,
        url,
        *statement,
        stdout=asyncio.subprocess.PIPE,
    )
    try:
        assert await process.stdout.readline()
        yield process
    finally:
        if process.returncode is None:
            process.kill()
        await process.wait()
