"""A saga id runs only once, even after its journal has been purged."""

from __future__ import annotations

import asyncio
import re

import msgspec
import pytest

from syncpoint import Coordinator, Sagas, SagaState
from syncpoint.coordinator.errors import SagaCompensated, TransactionError
from syncpoint.coordinator.runtime.scheduling import now_ms
from syncpoint.saga.journal.retention import build_tombstone, purge_sagas
from syncpoint.testing import QUICK
from tests.support.virtual_time import virtual_clock

pytestmark = virtual_clock


class Payments:
    """Sagas that complete with or without a result, or are compensated."""

    def __init__(self, log: str, service: str | None = None) -> None:
        settings = msgspec.structs.replace(QUICK, saga_retention=0.001)
        self.coordinator = Coordinator(log, cluster="shop", settings=settings)
        self.sagas = sagas = Sagas(self.coordinator, service=service)
        self.charged: list[str] = []

        @sagas.step(harmless=True)
        async def charge(order: str) -> int:
            self.charged.append(order)
            if order == "declined":
                raise ValueError("no such card")
            return len(self.charged)

        @sagas.saga
        async def pay(order: str) -> None:
            await charge(order)

        @sagas.saga
        async def quote(order: str) -> int:
            return await charge(order)

        self.pay, self.quote = pay, quote

    async def forget(self) -> None:
        """Purge all journals, leaving only the ids."""
        journal = self.sagas.engine().journal
        while (await journal.sagas(None, 1, unended_only=False)).runs:
            await asyncio.sleep(0.01)  # longer than the retention
            await purge_sagas(self.coordinator, journal, build_tombstone)


async def test_used_id_does_not_run_again_after_purge() -> None:
    shop = Payments("memory:used-ids")
    async with shop.coordinator:
        pay, quote, declined = (
            saga.with_id(saga_id)
            for saga, saga_id in ((shop.pay, "17"), (shop.quote, "18"), (shop.pay, "19"))
        )
        await pay("17")
        assert await quote("18") == 2
        with pytest.raises(SagaCompensated, match="no such card"):
            await declined("declined")
        await shop.pay("nobody's id")
        charged = list(shop.charged)
        await shop.forget()
        handle = await pay.start("17")
        assert await handle.status() is SagaState.COMPLETED
        await handle.result()
        async with shop.coordinator.transaction():
            handle = await pay.start("17")
        await handle.result()
        with pytest.raises(TransactionError, match="has ended, COMPLETED, and does not run again"):
            await quote("18")
        with pytest.raises(SagaCompensated, match="the cause has been purged"):
            await declined("declined")
        with pytest.raises(TransactionError, match="with other arguments, which have been purged"):
            await pay("another order")
        with pytest.raises(TransactionError, match=re.escape("has no saga 17 of this call")):
            await handle.cancel("too late")
        assert shop.charged == charged
        journal = shop.sagas.engine().journal
        assert await journal.forget_ids(10, ended_before_ms=now_ms() + 1) == 3
        await pay("17")
        assert shop.charged == [*charged, "17"], "after saga_id_retention"


async def test_purged_ids_are_scoped_by_service() -> None:
    billing = Payments("memory:used-ids-of-two", "billing")
    stock = Payments("memory:used-ids-of-two", "stock")
    async with billing.coordinator, stock.coordinator:
        await asyncio.gather(*(service.pay.with_id("17")("17") for service in (billing, stock)))
        await billing.forget()
        for service in (billing, stock):
            await service.pay.with_id("17")("17")
            assert service.charged == ["17"]


async def test_id_purged_by_older_release_is_rejected() -> None:
    shop = Payments("memory:forgotten-by-others")
    async with shop.coordinator:
        await shop.pay.with_id("17")("17")
        journal = shop.sagas.engine().journal
        await journal.forget_sagas(10, ended_before_ms=now_ms() + 1, keep=lambda *_: b"")
        with pytest.raises(TransactionError, match="was purged, including its outcome"):
            await shop.pay.with_id("17")("17")
    assert shop.charged == ["17"]
