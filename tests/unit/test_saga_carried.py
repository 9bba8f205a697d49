"""A declared error is restored with its type and payload, or reports what is missing."""

from __future__ import annotations

from dataclasses import dataclass
from datetime import date, timedelta
from decimal import Decimal
from typing import Any
from uuid import UUID

import pytest

from syncpoint.coordinator.errors import SagaCompensated
from syncpoint.saga.serialization.exceptions import DeclaredErrorCodec, format_declared_error
from syncpoint.saga.serialization.values import MAX_VALUE_BYTES


@dataclass
class Order:
    id: str


class SoldOut(Exception):
    """An exception without annotations for its arguments."""


class TooLate(Exception):
    def __init__(self, order: Order, since: date) -> None:
        super().__init__(f"too late for {order.id}")
        self.order = order
        self.since = since


@dataclass(frozen=True)
class Closed(Exception):
    until: date


@dataclass(slots=True)
class Declined(Exception):
    card: str
    left: Decimal


def sent(error: Exception) -> Any:
    """Return the exception as the saga function receives it."""
    declared = DeclaredErrorCodec([type(error)], "reserve()")
    return declared.decode(declared.encode(error))


@pytest.mark.parametrize(
    "error",
    [
        SoldOut("apple", 3, 0.5, True, None, b"\x00", [1, {"a": 2}]),
        SoldOut(Decimal("1.5"), date(2026, 3, 1), timedelta(days=1), UUID(int=7)),
        SoldOut((1, "a"), {1, 2}, frozenset("ab")),
        TooLate(Order("a"), date(2026, 3, 1)),
        Closed(date(2026, 3, 1)),
        Declined("4111", Decimal("0.5")),
        SagaCompensated("order-42", "SoldOut: no apples"),
    ],
)
def test_it_comes_back_as_it_was(error: Exception) -> None:
    restored = sent(error)
    assert (type(restored), restored.args, vars(restored)) == (type(error), error.args, vars(error))
    assert [type(argument) for argument in restored.args] == [
        type(argument) for argument in error.args
    ]


def test_it_has_its_slots() -> None:
    assert sent(Declined("4111", Decimal("0.5"))).left == Decimal("0.5")


def test_a_text_is_no_id_because_of_its_annotation() -> None:
    class Unknown(Exception):
        def __init__(self, order: UUID) -> None:
            super().__init__(str(order))

    assert sent(Unknown(UUID(int=7))).args == (str(UUID(int=7)),)


def test_of_what_nobody_annotates_only_the_text_is_left() -> None:
    error = SoldOut("apple", Order("42"))
    restored = sent(error)
    assert (type(restored), str(restored)) == (SoldOut, str(error))
    (_, order) = restored.args
    with pytest.raises(AttributeError, match=r"argument 1 of SoldOut was Order.*: annotate it"):
        _ = order.id
    assert str(sent(restored)) == str(error), "as when the saga function raises it again"


def test_what_json_cannot_write_is_escaped() -> None:
    assert sent(SoldOut("no file \udcff")).args == (r"no file \udcff",)


def test_one_that_is_too_large_keeps_its_text() -> None:
    error = SoldOut("x" * MAX_VALUE_BYTES)
    assert str(sent(error)) == "x" * 1999 + "…"


def test_what_older_programs_have_recorded_is_read() -> None:
    data = b'{"error":"TooLate","args":["no"],"fields":{"order":{"id":"a"},"since":"2026-03-01"}}'
    restored = DeclaredErrorCodec([TooLate], "reserve()").decode(data)
    assert isinstance(restored, TooLate)
    assert (str(restored), restored.order, restored.since) == ("no", Order("a"), date(2026, 3, 1))
    assert format_declared_error(data) == "TooLate: no"
