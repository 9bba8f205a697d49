"""A recorded `succeed` holds even if the step fails before its worker has read the mark."""

from __future__ import annotations

import asyncio

import pytest

from syncpoint import Coordinator, Sagas
from syncpoint.saga.core import marks
from syncpoint.saga.journal.store import intervene
from syncpoint.testing import FAST_SETTINGS
from tests.support.virtual_time import virtual_clock

pytestmark = virtual_clock

WHY = "ada", "charged manually"
PATIENCE = 2
"""Virtual seconds; less than any timeout after which a saga is taken from a live owner."""


class Declined(Exception):
    pass


@pytest.fixture
def coordinator():
    return Coordinator("memory:", cluster="shop", settings=FAST_SETTINGS)


@pytest.fixture
def sagas(coordinator):
    return Sagas(coordinator, service="shop")


async def request(sagas, saga, action, *arguments):
    journal = sagas._runtime.engine().journal
    result = await intervene(journal, saga, lambda state: action(state, *arguments, *WHY))
    assert result.event is not None, result.message


async def run_order(coordinator, sagas, charge):
    @sagas.saga(errors=(Declined,))
    async def order() -> str:
        result = await charge()
        await asyncio.sleep(0.5)  # for a late effect of the failure
        return result

    async with coordinator, asyncio.timeout(PATIENCE):
        return await order.with_id("order")()


@pytest.mark.parametrize("error", [Declined, KeyError])
@pytest.mark.parametrize("transactional", [False, True])
async def test_mark_precedes_the_last_failure_of_a_step(coordinator, sagas, error, transactional):
    calls = []

    @sagas.step(attempts=1, errors=(Declined,), transactional=transactional)
    async def charge() -> str:
        calls.append("charge")
        await request(sagas, "order", marks.succeed, "", b'"by hand"')
        raise error

    @charge.compensation
    async def refund(result: object) -> None:
        calls.append("refund")

    assert await run_order(coordinator, sagas, charge) == "by hand"
    assert calls == ["charge"]


async def test_mark_precedes_the_termination_of_a_child(coordinator, sagas):
    @sagas.step(pivot=True)
    async def call_bank() -> str:
        await request(sagas, "order", marks.succeed, "", b'"by hand"')
        await request(sagas, sagas.saga_id(), marks.terminate)
        raise KeyError

    @sagas.saga
    async def charge() -> str:
        return await call_bank()

    assert await run_order(coordinator, sagas, charge) == "by hand"
