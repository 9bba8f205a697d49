"""Annotations that name something which is defined later, or only for type checkers.

This module has no `from __future__ import annotations`, so Python evaluates them on first access.
"""

# ruff: noqa: I002

from dataclasses import dataclass
from types import SimpleNamespace
from typing import TYPE_CHECKING

import pytest

from syncpoint import ConfigurationError, Coordinator, Sagas, Unknown
from syncpoint.coordinator.values.hints import UnionMember, field_annotations
from syncpoint.kafka import Kafka
from tests.support.closed_port import CLOSED_ADDRESS

if TYPE_CHECKING:
    from decimal import Decimal

    from aiokafka.structs import ConsumerRecord


async def test_saga_and_its_steps_name_types_that_are_defined_later():
    coordinator = Coordinator("memory:", cluster="shop")
    sagas = Sagas(coordinator, service="shop")
    models = SimpleNamespace()  # like a module that is still being imported

    @sagas.step
    async def reserve(order: models.Order) -> Receipt:
        return Receipt(order.number)

    @reserve.compensation
    async def release(result: Receipt | Unknown, order: models.Order) -> None:
        pass

    @sagas.saga
    async def place(order: models.Order) -> Receipt:
        return await reserve(order)

    @dataclass
    class Receipt:
        number: int

    @dataclass
    class Order:
        number: int

    models.Order = Order
    async with coordinator:
        assert await place(Order(7)) == Receipt(7)


async def test_annotation_that_stays_undefined_is_reported():
    coordinator = Coordinator("memory:", cluster="shop")
    sagas = Sagas(coordinator, service="shop")
    models = SimpleNamespace()

    @sagas.saga
    async def place(order: models.Order) -> None:
        pass

    with pytest.raises(ConfigurationError, match=r"place\(\) cannot be read.*'Order'"):
        async with coordinator:
            await place(None)


async def test_result_is_recorded_although_a_parameter_is_typed_only_for_checkers():
    coordinator = Coordinator("memory:", cluster="shop")

    @coordinator.transactional(idempotency_key=lambda amount: "once", record_result=True)
    async def pay(amount: Decimal) -> tuple[int, int]:
        return 1, 2

    async with coordinator:
        assert [await pay(3), await pay(3)] == [(1, 2), (1, 2)]


def test_record_handler_is_typed_only_for_checkers():
    kafka = Kafka("events", CLOSED_ADDRESS, mode="prepared")

    def index(record: ConsumerRecord, other: int) -> None:
        pass

    with pytest.raises(ConfigurationError, match="must take the record as its only argument"):
        kafka.consumer("orders", group="search")(index)


def test_class_keeps_its_other_annotations_beside_an_undefined_one():
    class Payment:
        number: int
        amount: Decimal

    assert field_annotations(UnionMember(Payment))["number"] is int


def test_subclass_of_a_generic_class_overrides_an_annotation():
    class Page[Item]:
        first: Item
        last: Item

    class Numbers(Page[int]):
        last: str

    assert field_annotations(UnionMember(Numbers)) == {"first": int, "last": str}
