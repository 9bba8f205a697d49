"""A client without the code enqueues sagas, and the workers of each log claim every one once."""

from __future__ import annotations

import asyncio
from contextlib import AsyncExitStack

import pytest

from syncpoint import Coordinator, Sagas
from syncpoint.testing import FAST_SETTINGS
from tests.support.marks import long_except
from tests.support.servers import postgres
from tests.support.servers.etcd import new_prefix


@pytest.fixture(params=long_except(["sqlite", "postgresql", "etcd"], "sqlite"))
def log_url(request, tmp_path):
    if request.param == "sqlite":
        return f"sqlite:///{tmp_path}/log.db"
    if request.param == "postgresql":
        return postgres.new_log(request.getfixturevalue("postgres_server"))
    return request.getfixturevalue(request.param).url(new_prefix())


def create_worker(log_url, calls):
    coordinator = Coordinator(log_url, cluster="shop", settings=FAST_SETTINGS)
    sagas = Sagas(coordinator, service="shop")

    @sagas.step(harmless=True)
    async def double(number: int) -> int:
        calls.append(number)
        return 2 * number

    @sagas.saga
    async def job(number: int) -> int:
        return await double(number)

    return coordinator


async def test_claims_are_exclusive_and_workers_finish_the_queue(log_url):
    client, calls = Coordinator(log_url, cluster="shop"), []
    sagas = Sagas(client, run=False)
    async with client, AsyncExitStack() as workers:
        handles = await asyncio.gather(
            *(sagas.enqueue("job", {"number": n}, service="shop") for n in range(30))
        )
        journal = sagas._runtime.engine().journal
        runs = [await journal.find_saga(handle.id) for handle in handles[:5]]
        first, second = await asyncio.gather(journal.claim_runs(runs), journal.claim_runs(runs))
        assert sorted(run.start.run for run in (*first, *second)) == sorted(
            run.start.run for run in runs
        )
        for _ in range(3):
            await workers.enter_async_context(create_worker(log_url, calls))
        assert [await handle.result() for handle in handles] == [*range(0, 60, 2)]
    assert set(calls) == {*range(30)}
