"""The thread of an attempt that has timed out makes a remote call after the next attempt's."""

from __future__ import annotations

import threading

import pytest

from syncpoint import Coordinator, Sagas, TransactionError
from syncpoint.testing import FAST_SETTINGS
from tests.support.waiting import PATIENCE, until


@pytest.mark.parametrize("has_saga_ended", [False, True])
async def test_late_call_with_a_key_starts_no_second_saga(has_saga_ended, monkeypatch):
    # As if another process made the retry: this one would wait for the first attempt's thread.
    monkeypatch.setattr("syncpoint.saga.worker.concurrency.admission.find_job", lambda *_: None)
    coordinator = Coordinator("memory:", cluster="shop", settings=FAST_SETTINGS)
    sagas = Sagas(coordinator, service="orders")
    threads = []
    may_call = threading.Event()
    has_called = threading.Event()

    @sagas.remote("payments", name="refund", idempotency_key=lambda order, attempt: order)
    def refund(order: str, attempt: int) -> None: ...

    # timing: the first attempt never ends in time, and any later one may time out too
    @sagas.step(pivot=True, timeout=0.2, backoff=0.01)
    def request_refund() -> None:
        threads.append(threading.current_thread())
        if len(threads) > 1:
            refund.enqueue("a", len(threads))
            return
        may_call.wait(PATIENCE)
        try:
            refund.enqueue("a", 1)
        except TransactionError:
            assert has_saga_ended
        finally:
            has_called.set()

    @sagas.saga
    async def cancel_order() -> None:
        await request_refund()
        if not has_saga_ended:
            await sagas.event("closed")

    async with coordinator:
        saga = await cancel_order.start()
        await until(lambda: sagas.list(service="payments"))
        if has_saga_ended:
            await saga.result()
        may_call.set()
        await until(has_called.is_set)
        assert len(await sagas.list(service="payments")) == 1
