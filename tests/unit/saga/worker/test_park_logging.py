"""The log says that a saga is parked, for which root, and where its code has failed."""

from __future__ import annotations

import asyncio
import json
import logging
import shlex
import uuid

import pytest

from syncpoint import ConfigurationError, Coordinator, Sagas, TransactionError
from syncpoint.coordinator.errors import LogUnavailable
from syncpoint.saga.worker import park_logging
from syncpoint.testing import FAST_SETTINGS
from tests.support.virtual_time import virtual_clock
from tests.support.waiting import until

pytestmark = virtual_clock

CARD = "4111 1111"


def parse(card: str) -> None:
    json.loads(card)


class Shop:
    """`checkout` calls `pay`, which calls `charge` in another service. That fails at `fault`."""

    def __init__(self, fault: str) -> None:
        log = f"memory:{uuid.uuid4().hex}"
        self.orders = Coordinator(log, cluster="shop", settings=FAST_SETTINGS)
        self.payments = Coordinator(log, cluster="shop", settings=FAST_SETTINGS)
        sagas = Sagas(self.orders, service="orders")
        self.called = called = Sagas(
            self.payments,
            service="payments",
            attempts=2,
            compensation_attempts=2,
        )

        @called.step
        async def book(card: str) -> None:
            if fault == "step":
                parse(card)
            if fault == "configuration":
                raise ConfigurationError(card)

        @book.compensation
        async def refund(result: object, card: str) -> None:
            parse(card)

        @called.saga(name="charge", errors=(KeyError,))
        async def run_charge(card: str) -> None:
            await book(card)
            raise KeyError if fault == "compensation" else ValueError

        @sagas.remote("payments", pivot=True)
        async def charge(card: str) -> None: ...

        @sagas.saga
        async def pay(card: str) -> None:
            await charge(card)

        @sagas.step(harmless=True)
        async def await_payment(card: str) -> None:
            await pay.with_id("payment-1")(card)

        @sagas.saga
        async def checkout(card: str) -> None:
            await await_payment(card)

        self.checkout = checkout
        self.charge = run_charge


def find(caplog, event: str) -> list[logging.LogRecord]:
    return [record for record in caplog.records if getattr(record, "what", "") == event]


@pytest.mark.parametrize(
    ("fault", "subject"),
    [
        ("step", "the step book"),
        ("compensation", "the compensation of book"),
        ("configuration", "the saga"),
        ("function", "the saga"),
    ],
)
async def test_parked_child_logs_one_error_with_its_root_and_the_command(caplog, fault, subject):
    shop = Shop(fault)
    async with shop.orders, shop.payments:
        await shop.checkout.with_id("ORD-1").enqueue(CARD)
        await until(lambda: find(caplog, "parked"))
        await asyncio.sleep(3)
    (record,) = find(caplog, "parked")
    assert (record.levelname, record.root) == ("ERROR", "ORD-1")
    assert f"{subject} is parked, for ORD-1" in record.getMessage()
    assert shlex.split(record.command)[:4] == ["syncpoint", "sagas", "resume", record.saga]
    assert record.command in record.getMessage() and "charge" in record.saga
    assert not any(CARD in str(vars(each)) for each in caplog.records)


async def test_parked_step_is_not_logged_again_after_a_restart(caplog):
    shop = Shop("step")
    async with shop.payments:
        await shop.charge.with_id("my order").start(CARD)
        await until(lambda: find(caplog, "parked"))
    async with shop.payments:
        await asyncio.sleep(10)
    (record,) = find(caplog, "parked")
    assert record.root == "my order"
    assert record.command == "syncpoint sagas resume 'my order' --reason TEXT"


@pytest.mark.parametrize("fault", ["refused", "silent", "closed"])
async def test_park_is_logged_with_the_parent_if_the_root_cannot_be_read(
    caplog, monkeypatch, fault
):
    asked = asyncio.Event()

    async def find_run(*_):
        asked.set()
        if fault == "refused":
            raise LogUnavailable("down")
        await asyncio.Event().wait()

    monkeypatch.setattr(park_logging, "find_run", find_run)
    shop = Shop("step")
    async with shop.orders, shop.payments:
        await shop.checkout.with_id("ORD-1").enqueue(CARD)
        await until(asked.is_set if fault == "closed" else lambda: find(caplog, "parked"))
    assert [record.root for record in find(caplog, "parked")] == ["payment-1"]


@pytest.mark.parametrize("is_installed", [False, True])
@pytest.mark.parametrize(("event", "first"), [("failed", "book"), ("undeclared", "order")])
async def test_failure_location_has_the_application_and_the_last_frame(
    caplog, event, first, is_installed
):
    coordinator = Coordinator("memory:", cluster="shop", settings=FAST_SETTINGS)
    sagas = Sagas(coordinator, service="shop")

    def book() -> None:
        parse(CARD)

    async def order() -> None:
        if event == "failed":
            await step()
        parse(CARD)

    if is_installed:
        for function in (book, order):
            function.__code__ = function.__code__.replace(co_filename="/lib/site-packages/shop.py")
    step = sagas.step(harmless=True)(book)
    saga = sagas.saga(order)
    async with coordinator:
        with pytest.raises(TransactionError, match="parked"):
            await saga()
    (record,) = find(caplog, event)
    *own, last = (place.split()[-1] for place in record.place.split(" > "))
    assert own == [first, "parse"] and last == "decode"
