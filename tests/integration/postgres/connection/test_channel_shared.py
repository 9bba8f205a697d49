"""Connections shared by threads and an event loop: alternately, concurrently and across a fork."""

from __future__ import annotations

import asyncio
import random
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from contextvars import ContextVar
from typing import Any

import pytest

from syncpoint.coordinator.errors import TransactionAborted, TransactionError
from syncpoint.coordinator.runtime.scheduling import get_deadline_timer
from tests.support.held_clock import clock_held
from tests.support.participants.postgres.bank import (
    GIVE,
    SLOW,
    TAKE,
    Bank,
    blocking_bank,
    is_sleeping,
    is_statement_running,
)
from tests.support.participants.postgres.fast_path import (
    assert_participant_idle,
    record_fast_path_use,
)
from tests.support.waiting import until, until_blocking


async def _transfer(bank: Bank) -> None:
    async with bank.coordinator.transaction():
        await (await bank.accounts.connection()).execute(TAKE)
        await (await bank.ledger.connection()).execute(GIVE)


def _transfer_blocking(bank: Bank) -> None:
    with bank.coordinator.blocking.transaction():
        bank.accounts.blocking.connection().execute(TAKE)
        bank.ledger.blocking.connection().execute(GIVE)


@pytest.mark.usefixtures("no_periodic_sweeps")
async def test_threads_and_loop_share_one_connection(database: str, second_database: str) -> None:
    bank = Bank((database, second_database), pool_size=1)
    async with bank.coordinator:
        with record_fast_path_use(bank.accounts) as fast_paths:
            for _ in range(5):
                await _transfer(bank)
                await asyncio.to_thread(_transfer_blocking, bank)
            with ThreadPoolExecutor(2) as threads:
                loop = asyncio.get_running_loop()
                await asyncio.gather(
                    *(loop.run_in_executor(threads, _transfer_blocking, bank) for _ in range(4)),
                    *(_transfer(bank) for _ in range(4)),
                )
        assert fast_paths == [True] * 18 and bank.balances() == (82, 118)
        await until(lambda: not bank.coordinator._require_engine().drivers)
        assert_participant_idle(bank.accounts)


async def test_thread_timeout_leaves_pool_usable(database: str, second_database: str) -> None:
    """The loop closes the thread's connection. Its replacement works with both APIs."""
    bank = Bank((database, second_database), pool_size=1)

    def late() -> None:
        # timing: the clock is held until the statement runs
        with (
            clock_held(until=lambda: is_sleeping(database)),
            bank.coordinator.blocking.transaction(timeout=0.2),
        ):
            bank.ledger.blocking.connection().execute(GIVE)
            bank.accounts.blocking.connection().execute(SLOW)

    async with bank.coordinator:
        for _ in range(2):
            with pytest.raises(TransactionAborted, match="deadline"):
                await asyncio.to_thread(late)
            await _transfer(bank)
            await asyncio.to_thread(_transfer_blocking, bank)
            await until(lambda: not is_statement_running(database, "pg_sleep"))
        assert bank.balances() == (96, 104)


async def test_random_cancellation_leaks_nothing(database: str, second_database: str) -> None:
    """Cancellation at any point leaks no connection or slot and leaves no branch in doubt."""
    seed = random.randrange(2**32)
    print(f"seed {seed}: put it in the place of the random one to see the same again")
    rng = random.Random(seed)
    bank = Bank((database, second_database), pool_size=3)
    async with bank.coordinator:
        for _ in range(16):  # alice can pay for all of them, however many are cancelled too late
            callers = [asyncio.create_task(_transfer(bank)) for _ in range(6)]
            # timing: chooses the moment to cancel, and any moment is valid
            await asyncio.sleep(rng.uniform(0, 0.03))
            for caller in rng.sample(callers, 4):
                caller.cancel()
            for caller in callers:
                with suppress(asyncio.CancelledError, TransactionError):
                    await caller
        await until(lambda: not bank.coordinator._require_engine().drivers)
        for participant in (bank.accounts, bank.ledger):
            pool = participant._manager.pool  # a cancelled connection returns in the background
            await until(lambda pool=pool: pool._free_slots == pool.size)
            assert_participant_idle(participant)
        assert bank.nothing_is_prepared()
        alice, bob = bank.balances()
        assert alice + bob == 200 and alice < 100
        await _transfer(bank)
    assert bank.balances() == (alice - 1, bob + 1)


@pytest.mark.usefixtures("no_periodic_sweeps")
def test_many_threads_leak_nothing(database: str, second_database: str) -> None:
    with blocking_bank((database, second_database), pool_size=2) as bank:
        with ThreadPoolExecutor(4) as threads:
            list(threads.map(lambda _: _transfer_blocking(bank), range(20)))
        engine = bank.coordinator._require_engine()
        until_blocking(lambda: not engine.drivers)
        for participant in (bank.accounts, bank.ledger):
            assert_participant_idle(participant)
        assert bank.balances() == (80, 120) and bank.nothing_is_prepared()


_request: ContextVar[object] = ContextVar("request", default=None)


async def test_exchange_runs_in_caller_context(database: str, second_database: str) -> None:
    """No registration retains that context, which may hold an application's request state."""
    requests: list[object] = []
    notice_sql = "DO $$ BEGIN PERFORM pg_sleep(0.02); RAISE NOTICE 'heard'; END $$"

    async def serve(request: str) -> None:
        _request.set(request)
        async with bank.coordinator.transaction():
            connection = await bank.accounts.connection()
            connection.add_notice_handler(lambda _: requests.append(_request.get()))
            await connection.execute(notice_sql)
            await connection.execute(TAKE)
            await (await bank.ledger.connection()).execute(GIVE)

    bank = Bank((database, second_database), pool_size=1)
    async with bank.coordinator:
        for request in ("first", "second"):
            await asyncio.create_task(serve(request))
        assert requests == ["first", "second"]
        loop: Any = asyncio.get_running_loop()
        handles = [key.data[0] for key in loop._selector.get_map().values()]
        handles.append(get_deadline_timer(loop)._handle)
        assert len(handles) > 2
        assert not any(_request in handle._context for handle in handles if handle is not None)
        for participant in (bank.accounts, bank.ledger):
            assert participant._manager is not None
            for idle in participant._manager.pool._idle:
                assert _request not in idle.channel._context


PROGRAM = """
import asyncio, os, sys, warnings
warnings.simplefilter("ignore")
from tests.support.participants.postgres.bank import GIVE, TAKE, Bank

bank = Bank(tuple(sys.argv[1:3]))

async def transfer():
    async with bank.coordinator.transaction():
        await (await bank.accounts.connection()).execute(TAKE)
        await (await bank.ledger.connection()).execute(GIVE)

async def child():
    async with bank.coordinator:
        await transfer()

async def parent():
    async with bank.coordinator:
        await transfer()
        forked = await asyncio.to_thread(fork)
        await transfer()  # its sockets are still registered, and still its own
        status = (await asyncio.to_thread(os.waitpid, forked, 0))[1]
        assert status == 0, status
        await transfer()

def fork():
    forked = os.fork()
    if forked == 0:
        try:
            asyncio.run(child())
        except BaseException as error:
            print(repr(error), flush=True)
            os._exit(1)
        os._exit(0)
    return forked

asyncio.run(asyncio.wait_for(parent(), 30))
"""


def test_forked_child_leaves_parent_sockets_alone(database: str, second_database: str) -> None:
    done = subprocess.run(
        [sys.executable, "-c", PROGRAM, database, second_database],
        capture_output=True, text=True, timeout=60, check=False,
    )  # fmt: skip
    assert (done.returncode, done.stdout, done.stderr) == (0, "", "")
    bank = Bank((database, second_database))
    assert bank.balances() == (96, 104) and bank.nothing_is_prepared()
