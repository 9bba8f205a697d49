"""A saga id runs only once, even after its journal has been purged."""

from __future__ import annotations

import asyncio
import re
from contextlib import suppress

import msgspec
import pytest

from syncpoint import Coordinator, SagaPurged, Sagas, SagaState
from syncpoint.coordinator.errors import SagaCompensated, TransactionError
from syncpoint.coordinator.runtime.scheduling import now_ms
from syncpoint.saga.journal.retention import build_tombstone, purge_sagas
from syncpoint.testing import FAST_SETTINGS
from tests.support.virtual_time import virtual_clock

pytestmark = virtual_clock


class Payments:
    """Sagas that complete with or without a result, or are compensated."""

    def __init__(self, log: str, service: str | None = None) -> None:
        settings = msgspec.structs.replace(FAST_SETTINGS, saga_retention=0.001)
        self.coordinator = Coordinator(log, cluster="shop", settings=settings)
        self.sagas = sagas = Sagas(self.coordinator, service=service)
        self.charged: list[str] = []

        @sagas.step(harmless=True, errors=(ValueError,))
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
        journal = self.sagas._runtime.engine().journal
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
        with pytest.raises(SagaPurged, match="has ended, COMPLETED, and does not run again"):
            await quote("18")
        with pytest.raises(SagaCompensated, match="the cause has been purged"):
            await declined("declined")
        with pytest.raises(TransactionError, match="with other arguments, which have been purged"):
            await pay("another order")
        with pytest.raises(TransactionError, match=re.escape("has no saga 17 of this call")):
            await handle.cancel("too late")
        assert shop.charged == charged
        journal = shop.sagas._runtime.engine().journal
        assert await journal.forget_ids(10, ended_before_ms=now_ms() + 1) == 3
        await pay("17")
        assert shop.charged == [*charged, "17"], "after saga_id_retention"


async def test_purged_result_raises_saga_purged_from_every_handle() -> None:
    shop = Payments("memory:purged-results")
    async with shop.coordinator:
        handles = [await shop.quote.with_id("17").start("17"), await shop.quote.start("no id")]
        async with shop.coordinator.transaction():
            handles.append(await shop.quote.start("in a transaction"))
        await shop.forget()
        for handle in (*handles, shop.sagas.handle("17")):
            with pytest.raises(SagaPurged) as raised:
                await handle.result()
            assert raised.value.saga == handle.id


async def test_aborted_start_is_not_reported_as_purged() -> None:
    shop = Payments("memory:aborted-start")
    async with shop.coordinator:
        with suppress(KeyError):
            async with shop.coordinator.transaction():
                handle = await shop.quote.start("17")
                raise KeyError
        with pytest.raises(TransactionError, match="aborted") as raised:
            await handle.result()
        assert not isinstance(raised.value, SagaPurged)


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
        journal = shop.sagas._runtime.engine().journal
        await journal.forget_sagas(10, ended_before_ms=now_ms() + 1, keep=lambda *_: b"")
        with pytest.raises(SagaPurged, match="was purged, including its outcome"):
            await shop.pay.with_id("17")("17")
    assert shop.charged == ["17"]
