"""Work that is repeated after a restore keeps its idempotency keys, and other work has its own."""

from __future__ import annotations

import asyncio
import time
import uuid
from contextlib import suppress
from copy import deepcopy

import pytest

from syncpoint import Coordinator, Sagas, Settings, Unknown
from tests.support.virtual_time import virtual_clock

pytestmark = virtual_clock


class Declined(Exception):
    pass


class KeyRecordingService:
    """A service whose `keys` has the key of each payment. `items` is read by a step."""

    def __init__(self) -> None:
        settings = Settings(saga_retention=60, saga_id_retention=60)
        self.coordinator = Coordinator(
            f"memory:{uuid.uuid4().hex}", cluster="shop", settings=settings
        )
        self.sagas = sagas = Sagas(self.coordinator, service="shop")
        self.keys: list[tuple[str, str]] = []
        self.items = ["a", "a", "b"]

        @sagas.step(harmless=True)
        async def list_items() -> list[str]:
            return self.items

        @sagas.step
        async def pay(item: str) -> None:
            self.note(item)

        @pay.compensation
        async def refund(result: Unknown | None, item: str) -> None:
            assert (item, sagas.step_key()) in self.keys
            self.note(f"refund {item}")

        self.list_items = list_items
        self.pay = pay

    def note(self, payment: str) -> None:
        self.keys.append((payment, self.sagas.idempotency_key()))

    async def check_restore(self, work, payments: int) -> None:
        """Do the work after a backup, and after its restore with the items in reverse order."""

        @self.sagas.saga
        async def order() -> None:
            await asyncio.sleep(5)
            await work()

        async with self.coordinator:
            await order.start()
            state = self.coordinator._require_engine().log.state
        backup = deepcopy(vars(state))
        async with self.coordinator:
            await asyncio.sleep(30)
        original = sorted(self.keys)
        assert len({key for _, key in original}) == payments
        self.keys.clear()
        self.items.reverse()
        vars(state).update(backup)
        async with self.coordinator:
            await asyncio.sleep(30)
        assert sorted(self.keys) == original


def cron_in(seconds: int) -> str:
    return time.strftime("%S %M %H * * *", time.gmtime(time.time() + seconds))


async def test_pivot_keeps_key_with_other_arguments():
    shop = KeyRecordingService()

    @shop.sagas.step(pivot=True, errors=(Declined,))
    async def charge(card: str, invoice: str) -> None:
        shop.note(card)
        if card == "expired":
            raise Declined

    async def work():
        items = await shop.list_items()
        with suppress(Declined):
            await charge("expired", items[0])
        await charge("valid", items[0])

    await shop.check_restore(work, payments=2)


async def test_reordered_steps_and_compensations_of_descendants_keep_keys():
    shop = KeyRecordingService()

    @shop.sagas.saga
    async def grandchild(item: str) -> None:
        await shop.pay(item)

    @grandchild.compensation
    async def recall(result: None, item: str) -> None:
        shop.note(f"recall {item}")

    @shop.sagas.saga(errors=(Declined,))
    async def child() -> None:
        items = await shop.list_items()
        await asyncio.gather(*map(shop.pay, items), *map(grandchild, items))
        for item in items:
            await shop.pay(item)
        raise Declined

    await shop.check_restore(child, payments=18)


@pytest.mark.parametrize("is_named", [False, True])
async def test_children_of_a_step_keep_keys(is_named):
    shop = KeyRecordingService()

    @shop.sagas.saga
    async def child(item: str) -> None:
        await shop.pay(item)

    @shop.sagas.step(harmless=True, transactional=not is_named)
    async def start_all() -> None:
        for item in shop.items:
            call = child.with_id(shop.sagas.idempotency_key() + item) if is_named else child
            await call.start(item)

    await shop.check_restore(start_all, payments=2 if is_named else 3)


async def test_child_of_transactional_pivot_keeps_keys_with_other_arguments():
    shop = KeyRecordingService()

    @shop.sagas.saga
    async def child() -> None:
        await shop.pay("a")

    @shop.sagas.step(pivot=True, transactional=True)
    async def confirm(invoice: str) -> None:
        await child.with_id(shop.sagas.idempotency_key()).start()

    async def work():
        items = await shop.list_items()
        await confirm(items[0])

    await shop.check_restore(work, payments=1)


async def test_key_that_an_earlier_step_returns_is_independent_of_arguments():
    shop = KeyRecordingService()

    @shop.sagas.step(harmless=True)
    async def make_key() -> str:
        return shop.sagas.idempotency_key()

    @shop.sagas.step(harmless=True)
    async def charge(invoice: str, key: str) -> None:
        shop.keys.append(("charge", key))

    @shop.sagas.saga
    async def child() -> None:
        items = await shop.list_items()
        await charge(items[0], await make_key())

    await shop.check_restore(child, payments=1)


def add_schedule(shop: KeyRecordingService, cron: str) -> None:
    @shop.sagas.saga(cron=cron)
    async def payout() -> None:
        await shop.pay("salary")


async def test_occurrence_keeps_keys():
    shop = KeyRecordingService()
    add_schedule(shop, cron_in(10))
    async with shop.coordinator:
        await asyncio.sleep(3)
    await shop.check_restore(shop.list_items, payments=1)


async def test_punctual_occurrences_of_two_deployments_have_their_own_default_keys():
    shops = KeyRecordingService(), KeyRecordingService()
    cron = cron_in(10)
    for shop in shops:
        add_schedule(shop, cron)
    async with shops[0].coordinator, shops[1].coordinator:
        await asyncio.sleep(15)
        for shop in shops:
            [saga] = await shop.sagas.list()
            run = await shop.sagas._runtime.engine().journal.find_saga(saga.id)
            assert shop.keys[0][1].startswith(run.start.run)
    assert shops[0].keys != shops[1].keys


async def test_saga_id_that_is_reused_after_retention_has_new_keys():
    shop = KeyRecordingService()

    @shop.sagas.saga
    async def child() -> None:
        await shop.pay("a")

    @shop.sagas.saga
    async def order() -> None:
        await shop.pay("a")
        await child()

    async with shop.coordinator:
        await order.with_id("o1")()
        await asyncio.sleep(400)
        await order.with_id("o1")()
    assert len(set(shop.keys)) == 4
