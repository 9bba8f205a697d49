"""Release 0.6.0 takes over a saga whose remote call has an idempotency key, and hands it back."""

from __future__ import annotations

import pytest

from tests.released import versions

pytestmark = pytest.mark.long

PROGRAM = """
import asyncio, sys
from syncpoint import Coordinator, Sagas, Settings

note, options = sys.argv[1], {"idempotency_key": lambda order, note: order} if sys.argv[2:] else {}
settings = Settings(sweep_interval=0.1, drain_timeout=0.1)
coordinator = Coordinator("sqlite:///log.db", cluster="shop", settings=settings)
sagas = Sagas(coordinator, service="orders")
called = asyncio.Event()

@sagas.remote("payments", **options)
async def refund(order: str, note: str) -> None: ...

@sagas.step(pivot=True, backoff=0.01)
async def request_refund() -> None:
    print((await refund.enqueue("a", note)).id)
    called.set()
    await asyncio.Event().wait()

@sagas.saga
async def cancel_order() -> None:
    await request_refund()

async def main():
    async with coordinator:
        await cancel_order.with_id("order").start()
        await called.wait()

asyncio.run(main())
"""


def test_call_with_a_key_is_found_by_0_6_0_and_again_after_it(v0_6_0, present, tmp_path):
    (tmp_path / "orders.py").write_text(PROGRAM)
    runs = [(present, "first", "key"), (v0_6_0, "first"), (present, "later", "key")]
    calls = [versions.run(version, "orders.py", *rest, cwd=tmp_path) for version, *rest in runs]
    assert "remote:payments/refund" in calls[0]
    assert calls == calls[:1] * 3
