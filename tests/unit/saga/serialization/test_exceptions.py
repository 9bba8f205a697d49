"""A declared error is restored with its type and payload, or reports what is missing."""

from __future__ import annotations

from dataclasses import dataclass
from datetime import date, timedelta
from decimal import Decimal
from typing import Any
from uuid import UUID

import pytest

from syncpoint.coordinator.errors import ConfigurationError, SagaCompensated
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


def round_trip(error: Exception) -> Any:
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
def test_declared_error_round_trips(error: Exception) -> None:
    restored = round_trip(error)
    assert (type(restored), restored.args, vars(restored)) == (type(error), error.args, vars(error))
    assert [type(argument) for argument in restored.args] == [
        type(argument) for argument in error.args
    ]


def test_declared_error_keeps_slots() -> None:
    assert round_trip(Declined("4111", Decimal("0.5"))).left == Decimal("0.5")


def test_string_argument_is_not_converted_to_annotated_type() -> None:
    class Unknown(Exception):
        def __init__(self, order: UUID) -> None:
            super().__init__(str(order))

    assert round_trip(Unknown(UUID(int=7))).args == (str(UUID(int=7)),)


def test_unannotated_argument_keeps_its_text_and_common_attributes() -> None:
    error = SoldOut("apple", Order("42"))
    restored = round_trip(error)
    assert (type(restored), str(restored)) == (SoldOut, str(error))
    (_, order) = restored.args
    assert order.id == "42"
    with pytest.raises(ConfigurationError, match=r"SoldOut.args\[1\] was used, .* annotated"):
        _ = order == Order("42")
    assert str(round_trip(restored)) == str(error), "as when the saga function raises it again"


def test_lone_surrogate_is_escaped() -> None:
    assert round_trip(SoldOut("no file \udcff")).args == (r"no file \udcff",)


def test_oversized_error_keeps_truncated_text() -> None:
    error = SoldOut("x" * MAX_VALUE_BYTES)
    assert str(round_trip(error)) == "x" * 1999 + "…"


def test_legacy_error_format_is_decoded() -> None:
    data = b'{"error":"TooLate","args":["no"],"fields":{"order":{"id":"a"},"since":"2026-03-01"}}'
    restored = DeclaredErrorCodec([TooLate], "reserve()").decode(data)
    assert isinstance(restored, TooLate)
    assert (str(restored), restored.order, restored.since) == ("no", Order("a"), date(2026, 3, 1))
    assert format_declared_error(data) == "TooLate: no"
