"""A step or compensation is repeated, and calls a remote saga with changing arguments."""

from __future__ import annotations

import asyncio
from contextlib import AsyncExitStack, suppress
from itertools import count

import msgspec
import pytest
from pydantic import BaseModel, Field, SecretStr

from syncpoint import ConfigurationError, Coordinator, Sagas, SagaState, TransactionError
from syncpoint.saga.core import interventions
from syncpoint.saga.core.model import ChildLinked, ChildStart, JournalEntry
from syncpoint.saga.journal import codec
from syncpoint.saga.journal.store import find_run, intervene
from syncpoint.saga.worker.child_sagas import children
from syncpoint.testing import FAST_SETTINGS, mock_step
from tests.support.marks import long
from tests.support.virtual_time import virtual_clock
from tests.support.waiting import until

pytestmark = virtual_clock

SETTINGS = msgspec.structs.replace(FAST_SETTINGS, sweep_interval=1.0)


def by_order(order, *_, **__):
    return order


class Order(BaseModel):
    id: str = Field(alias="orderId")


def describe(order):
    if isinstance(order, SecretStr):
        return order.get_secret_value()
    return order.id if isinstance(order, Order) else str(order)


class ReversingCodec:
    def encode(self, data):
        return data[::-1]

    decode = encode


class Cancelled(Exception):
    pass


class Shop:
    """Deploys payments, and versions of orders, on one log."""

    def __init__(self, stack):
        self.refunds = []
        self.attempts = 0
        self.failures = 0
        self.calls_in_step = False
        self.payload_codec = None
        self.order_type = str
        self._stack = stack
        self._clock = count()
        self._orders = None

    def _create_sagas(self, service, **options):
        coordinator = Coordinator(
            "memory:shop",
            cluster="shop",
            settings=SETTINGS,
            payload_codec=self.payload_codec,
        )
        return coordinator, Sagas(coordinator, service=service, **options)

    async def deploy_payments(self):
        coordinator, sagas = self._create_sagas("payments")

        @sagas.step(harmless=True, exhausted="compensate")
        async def check() -> None:
            if self.failures:
                self.failures -= 1
                raise KeyError

        @sagas.step(pivot=True)
        async def pay_back(order: str) -> None:
            self.refunds.append(order)

        async def refund(order, note: str = "", reason: str = "") -> None:
            await check()
            await pay_back(describe(order))

        refund.__annotations__["order"] = self.order_type
        sagas.saga(refund)

        await self._stack.enter_async_context(coordinator)

    def create_note(self):
        return f"cancelled at {next(self._clock)}"

    async def deploy_orders(self, undo, key=None):
        """Kill the previous version. `undo` gets the declaration of `refund`."""
        if self._orders is not None:
            self.sagas._runtime.abort(TransactionError("killed"))
            await self._orders.close()
        is_first = self._orders is None
        self._orders, self.sagas = self._create_sagas("orders", timeout=2)
        sagas = self.sagas

        async def refund(order, note: str = "", reason: str = "") -> None: ...

        refund.__annotations__["order"] = self.order_type
        self.refund = sagas.remote("payments", name="refund", idempotency_key=key)(refund)

        @sagas.step
        async def deposit() -> None:
            pass

        @deposit.compensation
        async def undo_deposit(result: object) -> None:
            self.attempts += 1
            await undo(self.refund)

        @sagas.step(pivot=True, errors=(Cancelled,))
        async def settle() -> None:
            self.attempts += 1
            await undo(self.refund)

        @sagas.saga(errors=(Cancelled,))
        async def checkout() -> None:
            if self.calls_in_step:
                return await settle()
            await deposit()
            raise Cancelled

        await self._stack.enter_async_context(self._orders)
        if is_first:
            await checkout.with_id("order").enqueue()

    async def wait_for_attempts(self, number=2):
        goal = self.attempts + number
        await until(lambda: self.attempts > goal, timeout=600)

    async def wait_until_parked(self):
        """Return the reason for which the order is parked."""

        async def is_parked():
            return (await self.sagas.handle("order").doing() or [""])[0].startswith("needs an")

        await until(is_parked, timeout=600)
        return (await self.sagas.handle("order").doing())[0]

    async def resume(self):
        journal = self.sagas._runtime.engine().journal
        await intervene(journal, "order", lambda state: interventions.resume(state, "ada", "fixed"))

    async def finish(self):
        """Start payments, and return the refunds once every saga has ended."""

        async def have_ended():
            sagas = [*await self.sagas.list(), *await self.sagas.list(service="payments")]
            return all(saga.state in (SagaState.COMPLETED, SagaState.COMPENSATED) for saga in sagas)

        await self.deploy_payments()
        await until(have_ended, timeout=600)
        return sorted(self.refunds)


@pytest.fixture
async def shop():
    async with AsyncExitStack() as stack:
        yield Shop(stack)


in_step_and_compensation = pytest.mark.parametrize("calls_in_step", [True, False])


async def test_key_finds_the_first_call_across_attempts_and_a_restart(shop):
    for _ in range(2):
        await shop.deploy_orders(lambda refund: refund("a", shop.create_note()), by_order)
        await shop.wait_for_attempts()
    assert await shop.finish() == ["a"]


@in_step_and_compensation
@pytest.mark.parametrize("first_call", ["running", "completed", "before a restart"])
async def test_changed_call_parks_until_a_key_is_deployed(shop, calls_in_step, first_call):
    async def undo(refund):
        await refund("a", shop.create_note())
        if shop.attempts == 1:
            raise ConnectionError

    shop.calls_in_step = calls_in_step
    if first_call == "completed":
        await shop.deploy_payments()
    await shop.deploy_orders(undo)
    if first_call == "before a restart":
        await until(lambda: shop.sagas.list(service="payments"))
        await shop.deploy_orders(undo)
    assert "idempotency_key=" in await shop.wait_until_parked()
    assert shop.attempts == 2
    assert len(await shop.sagas.list(service="payments")) == 1

    await shop.deploy_orders(undo, by_order)
    await shop.resume()
    assert await shop.finish() == ["a"]


@in_step_and_compensation
@pytest.mark.parametrize("replacement", [None, Cancelled, ConnectionError])
async def test_changed_call_parks_even_if_its_error_is_caught(shop, calls_in_step, replacement):
    async def undo(refund):
        with suppress(ConfigurationError):
            await refund.enqueue("a", shop.create_note())
            raise ConnectionError
        if replacement is not None:
            raise replacement

    shop.calls_in_step = calls_in_step
    await shop.deploy_orders(undo)
    assert "idempotency_key=" in await shop.wait_until_parked()


@pytest.mark.parametrize("key", [None, by_order])
async def test_new_concurrent_call_may_precede_the_repeated_ones(shop, key):
    async def undo(refund):
        async def enqueue(position, order):
            await asyncio.sleep(position / 10)  # timing: sets the order, on the virtual clock
            await refund.enqueue(order)

        orders = "ab" if shop.attempts == 1 else "dbca"
        await asyncio.gather(*(enqueue(*each) for each in enumerate(orders)))
        if shop.attempts == 1:
            raise ConnectionError

    await shop.deploy_orders(undo, key)
    assert await shop.finish() == ["a", "b", "c", "d"]
    assert shop.attempts == 2


async def test_new_concurrent_call_may_overtake_a_repeat_that_waits_for_the_log(shop, monkeypatch):
    async def undo(refund):
        if shop.attempts == 1:
            first = await refund.enqueue("a")
            slow_ids.append(first.id)
            raise ConnectionError
        await asyncio.gather(refund.enqueue("b"), refund.enqueue("a"))

    async def find_slowly(journal, saga):
        if saga in slow_ids:
            await asyncio.sleep(1.5)  # timing: more than half of the timeout, on the virtual clock
        return await find_run(journal, saga)

    slow_ids = []
    monkeypatch.setattr(children, "find_run", find_slowly)
    await shop.deploy_orders(undo)
    assert await shop.finish() == ["a", "b"]
    assert shop.attempts == 2


@in_step_and_compensation
async def test_changed_call_parks_even_if_the_application_limits_its_time(shop, calls_in_step):
    shop.calls_in_step = calls_in_step
    await shop.deploy_orders(lambda refund: asyncio.wait_for(refund("a", shop.create_note()), 0.4))
    assert "idempotency_key=" in await shop.wait_until_parked()
    assert len(await shop.sagas.list(service="payments")) == 1


async def test_loop_over_the_remaining_items_works_with_a_key(shop):
    remaining = ["a", "b", "c"]

    async def undo(refund):
        await refund.enqueue(remaining.pop())
        if remaining:
            raise ConnectionError

    await shop.deploy_orders(undo, by_order)
    assert await shop.finish() == ["a", "b", "c"]


async def test_changed_call_may_follow_compensated_ones(shop):
    shop.failures = 2
    await shop.deploy_payments()
    await shop.deploy_orders(lambda refund: refund("a", shop.create_note()))
    assert await shop.finish() == ["a"]
    assert shop.attempts == 3


async def test_attempt_may_repeat_its_calls_and_make_further_ones(shop):
    async def undo(refund):
        for order in "abc"[: shop.attempts]:
            await refund.enqueue(order)
        if shop.attempts < 3:
            raise ConnectionError

    await shop.deploy_orders(undo)
    await until(lambda: shop.attempts == 3)
    assert await shop.finish() == ["a", "b", "c"]


@pytest.mark.parametrize("key", [by_order, lambda order, **_: order])
async def test_deploy_that_adds_the_key_and_an_argument_repeats_no_call(key, shop):
    await shop.deploy_orders(lambda refund: asyncio.gather(refund("a", "old"), refund("b", "old")))
    await shop.wait_for_attempts()

    def undo(refund):
        calls = (refund(order, note=shop.create_note(), reason="new") for order in "cba")
        return asyncio.gather(*calls)

    await shop.deploy_orders(undo, key)
    await shop.wait_for_attempts()
    assert await shop.finish() == ["a", "b", "c"]


@pytest.mark.parametrize("payload_codec", [None, ReversingCodec()], ids=["plain", "encoded"])
@pytest.mark.parametrize(
    "create", [SecretStr, lambda id: Order(orderId=id)], ids=["secret", "model"]
)
async def test_key_is_computed_from_recorded_models_and_secrets(create, payload_codec, shop):
    shop.order_type = type(create("a"))
    shop.payload_codec = payload_codec
    await shop.deploy_orders(lambda refund: refund(create("a"), "old"))
    await shop.wait_for_attempts()
    await shop.deploy_orders(
        lambda refund: asyncio.gather(refund(create("b"), "old"), refund(create("a"), "new")),
        lambda order, *_: describe(order),
    )
    await shop.wait_for_attempts()
    assert await shop.finish() == ["a", "b"]


@pytest.mark.parametrize(("old", "new"), [({"reason": "fee"}, {}), ({}, {"reason": "fee"})])
async def test_optional_argument_that_only_one_call_passes_is_part_of_its_key(old, new, shop):
    await shop.deploy_orders(lambda refund: refund("a", **old))
    await shop.wait_for_attempts()
    await shop.deploy_orders(
        lambda refund: refund("a", **new), lambda order, reason="", **_: f"{order}:{reason}"
    )
    await shop.wait_for_attempts()
    assert await shop.finish() == ["a", "a"]


async def test_key_matches_a_call_whose_argument_was_converted(shop):
    shop.order_type = float
    await shop.deploy_orders(lambda refund: refund(5, "old"))
    await shop.wait_for_attempts()
    await shop.deploy_orders(lambda refund: refund(5, "new"), lambda order, _: str(order))
    await shop.wait_for_attempts()
    assert await shop.finish() == ["5.0"]


async def test_deploy_that_adds_the_key_and_drops_an_argument_repeats_no_call(shop):
    await shop.deploy_orders(lambda refund: refund("a", "old"))
    await shop.wait_for_attempts()
    await shop.deploy_orders(lambda refund: refund("a"), lambda order: order)
    await shop.wait_for_attempts()
    assert await shop.finish() == ["a"]


@pytest.mark.parametrize("earlier_key", [by_order, long(None)])
async def test_call_that_was_compensated_without_a_refusal_is_repeated_once(earlier_key, shop):
    async def undo(refund):
        await (await refund.enqueue("a", shop.create_note())).result()
        if shop.attempts < 12:
            raise ConnectionError

    shop.failures = 2
    await shop.deploy_orders(lambda refund: refund("a", "old"), earlier_key)
    await shop.wait_for_attempts()
    await shop.deploy_orders(undo, by_order)
    assert await shop.finish() == ["a"]


async def test_mocked_call_is_found_by_its_key(shop):
    async def undo(refund):
        await refund("a", shop.create_note())
        if shop.attempts < 3:
            raise ConnectionError

    await shop.deploy_orders(undo, by_order)
    with mock_step(shop.refund) as refund:
        assert await shop.finish() == []
    refund.assert_awaited_once_with("a", "cancelled at 0", "")


async def test_code_without_the_key_finds_a_call_with_equal_arguments(shop):
    for key in (by_order, None, by_order):
        await shop.deploy_orders(lambda refund: refund("a", "fixed"), key)
        await shop.wait_for_attempts()
    assert await shop.finish() == ["a"]


async def call_concurrently(refund):
    await asyncio.gather(refund("a"), refund("a"))


async def retry_in_a_loop(refund):
    for _ in range(4):
        with suppress(TimeoutError):
            await asyncio.wait_for(refund("a"), 0.2)


@in_step_and_compensation
@pytest.mark.parametrize("undo", [call_concurrently, retry_in_a_loop])
async def test_repeated_key_of_an_unfinished_call_parks(shop, calls_in_step, undo):
    shop.calls_in_step = calls_in_step
    await shop.deploy_orders(undo, by_order)
    assert "same idempotency_key" in await shop.wait_until_parked()

    await shop.deploy_orders(lambda refund: refund("a"), by_order)
    await shop.resume()
    assert await shop.finish() == ["a"]


async def test_other_key_or_key_of_finished_call_starts_another_saga(shop):
    async def undo(refund):
        await refund("a")
        await refund.enqueue("a")
        await refund.enqueue("b")

    await shop.deploy_orders(undo, by_order)
    assert await shop.finish() == ["a", "a", "b"]


@pytest.mark.parametrize("earlier_key", [by_order, None])
async def test_purged_call_is_not_repeated(earlier_key, shop):
    errors = []

    async def refund_and_fail(refund):
        await refund("a", "old")
        raise ConnectionError

    async def refund_again(refund):
        try:
            await refund("a", "new")
        except ConfigurationError as error:
            errors.append(str(error))

    await shop.deploy_payments()
    await shop.deploy_orders(refund_and_fail, earlier_key)
    journal = shop.sagas._runtime.engine().journal
    await until(lambda: journal.forget_sagas(1, ended_before_ms=2**62, keep=keep_id))
    await shop.deploy_orders(refund_again, by_order)
    assert await shop.finish() == ["a"]
    assert ["were purged" in error for error in errors] == ([] if earlier_key else [True])


def keep_id(run, last_entry):
    body = codec.decode_start(run.start.body, run=run.start.run)
    purged = msgspec.structs.replace(body, arguments=b"", state=SagaState.COMPLETED)
    return codec.encode_start(purged, run=run.start.run)


def test_link_without_a_key_is_stored_as_in_0_6_0():
    link = ChildLinked("1", "child", "run", "refund", ChildStart.DIRECT, True)
    entry = JournalEntry("00" * 8, 5, (link,))
    stored = bytes.fromhex(
        "01e71faec395c408000000000000000005909091920097ac6368696c64206c696e6b65"
        "64a131a56368696c64a372756ea6726566756e64a6646972656374c3"
    )
    assert codec.encode_entry(entry, run="run", number=1) == stored
    assert codec.decode_entry(stored, run="run", number=1) == entry


def test_key_must_be_a_function():
    sagas = Sagas(Coordinator("memory:", cluster="shop"))

    async def refund(order: str) -> None: ...

    with pytest.raises(ConfigurationError, match="give a function that gets the call's arguments"):
        sagas.remote("payments", idempotency_key="order")(refund)
