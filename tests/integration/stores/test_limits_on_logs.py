"""Limits on every log, with synchronous steps, and as the manual and the operators' tools show."""

from __future__ import annotations

import asyncio
import threading
from typing import Any

import pytest

from syncpoint import Coordinator, SagaCompensated, Sagas
from tests.integration.howto.page import blocks, guide
from tests.integration.stores.logs import LOGS, new_log_url
from tests.support.marks import long_except
from tests.support.waiting import PATIENCE, until


@pytest.mark.parametrize("kind", long_except(LOGS, "sqlite", "postgresql"))
async def test_timed_out_thread_keeps_permit_from_other_process(
    kind: str, request: pytest.FixtureRequest
) -> None:
    url, proceed, calls = new_log_url(kind, request), threading.Event(), []

    def define() -> tuple[Coordinator, Any, Any]:
        coordinator = Coordinator(url, cluster="trial")
        sagas = Sagas(coordinator, service="shop")
        limit = sagas.limit("payments", concurrency=1, per_second=100)

        # timing: the step waits until the test has seen its timeout
        @sagas.step(harmless=True, limit=limit, attempts=1, timeout=0.1, exhausted="compensate")
        def hang() -> None:
            proceed.wait(PATIENCE)
            calls.append("hang")

        @sagas.step(harmless=True, limit=limit)
        def charge() -> None:
            calls.append("charge")

        @sagas.saga
        def hanging() -> None:
            hang()

        @sagas.saga
        async def order() -> None:
            await charge()

        return coordinator, hanging, order

    (first, hanging, _), (second, _, order) = define(), define()
    async with first, second:
        with pytest.raises(SagaCompensated, match="longer than"):
            await asyncio.to_thread(hanging)
        handle = await order.start()

        async def is_waiting() -> bool:
            return await handle.doing() == ["charge waits for limit payments"]

        await until(is_waiting)
        proceed.set()
        await handle.result()
    assert calls == ["hang", "charge"]


async def test_limit_example_of_manual_runs() -> None:
    coordinator = Coordinator("memory:", cluster="page")
    sagas, charged = Sagas(coordinator), []

    async def send(tenant: str, cents: int) -> None:
        charged.append((tenant, cents))

    names: dict[str, Any] = {"__name__": "example", "sagas": sagas, "call_provider": send}
    [example] = [b for b in blocks(guide("saga-workers"), "python") if "limit_key" in b]
    exec(compile(example, "saga-workers.md", "exec", dont_inherit=True), names)

    @sagas.saga
    async def order() -> None:
        await names["charge"]("acme", 5)

    async with coordinator:
        await order()
    assert charged == [("acme", 5)]
