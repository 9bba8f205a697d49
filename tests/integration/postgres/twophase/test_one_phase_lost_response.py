"""The response to a one-phase commit, which is itself the decision, is lost.

The log has no record of it. `status` and `abort` must not report an abort, and must report the real
outcome once the database responds.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator

import pytest

from syncpoint import Coordinator, OutcomeUnknown, Status
from syncpoint.participants.postgres.embedded import EmbeddedServer
from syncpoint.postgres import PostgreSQL
from tests.support.held_clock import clock_held
from tests.support.participants.postgres.bank import TAKE
from tests.support.participants.postgres.branches import BALANCE
from tests.support.proxy import Fault, Proxy
from tests.support.servers.postgres import query
from tests.support.waiting import until


@pytest.fixture
async def proxy(postgres_server: EmbeddedServer) -> AsyncIterator[Proxy]:
    async with Proxy(postgres_server.port) as proxy:
        proxy.black_hole_after_fault = True
        yield proxy


async def test_abort_reports_undecided_while_commit_is_in_flight(
    proxy: Proxy, database: str
) -> None:
    accounts = PostgreSQL("accounts", proxy.url(database))
    shop = Coordinator("memory:", cluster="shop", participants=[accounts])
    async with shop:
        proxy.on(b"COMMIT", Fault.LOSE_ANSWER)
        with (
            clock_held(until=lambda: query(database, BALANCE) == [(99,)]),
            pytest.raises(OutcomeUnknown) as unknown,
        ):
            # timing: the clock is held until the server has committed
            async with shop.transaction(timeout=0.5):
                await (await accounts.connection()).execute(TAKE)
        error = unknown.value
        assert not error.recorded
        assert str(error).startswith("accounts did not answer the commit within 0.5 s")
        assert "look into that database" in str(error) and "status" not in str(error)
        assert query(database, BALANCE) == [(99,)]
        for _ in range(2):
            assert await shop.abort(error.transaction_id) is Status.UNDECIDED
            assert await shop.status(error.transaction_id) is Status.UNDECIDED
        status = await asyncio.to_thread(shop.blocking.abort, error.transaction_id)
        assert status is Status.UNDECIDED
        proxy.heal()
        await until(lambda: not shop._require_engine().drivers)
        assert await shop.abort(error.transaction_id) is Status.COMMITTED
        assert await shop.status(error.transaction_id) is Status.COMMITTED
        assert query(database, BALANCE) == [(99,)]
