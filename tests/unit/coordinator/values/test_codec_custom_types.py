"""Values that 0.2.0 accepted are still recorded: subclasses, custom types and undeclared keys."""

from __future__ import annotations

import inspect
import logging
from collections import defaultdict
from dataclasses import dataclass
from datetime import datetime
from decimal import Decimal
from typing import Annotated, Any, Literal, TypedDict
from uuid import UUID
from zoneinfo import ZoneInfo

import pydantic
import pytest
from pydantic import BaseModel, PrivateAttr, SecretStr

from syncpoint import TransactionError
from syncpoint.saga.serialization.event_values import EventType, encode_event
from syncpoint.saga.serialization.values import (
    ArgumentsCodec,
    RecordedByNewerCode,
    RecordedValueCodec,
)

AMBIGUOUS = datetime(2026, 10, 25, 1, 30, fold=1, tzinfo=ZoneInfo("Europe/Lisbon"))


class Money:
    __slots__ = ("cents",)

    def __init__(self, cents):
        self.cents = cents

    def __eq__(self, other):
        return type(other) is Money and self.cents == other.cents


class OrderId(UUID):
    pass


class Moment(datetime):
    pass


class Rows(list):
    pass


class Row(dict):
    pass


class Invoice(BaseModel, arbitrary_types_allowed=True):
    total: Annotated[Money, pydantic.PlainSerializer(lambda money: money.cents)] | None = None
    at: datetime | None = None
    rate: float = 0
    fee: Decimal | None = None
    _measure: Any = PrivateAttr(default=len)
    _logger: Any = PrivateAttr(default_factory=lambda: logging.getLogger("invoices"))


class Page[T](BaseModel):
    items: list[T]


@dataclass
class Line:
    cents: int


@dataclass
class Box[T]:
    content: T


@dataclass
class DatedBox(Box[Line]):
    at: datetime


class Receipt(TypedDict):
    id: int


class NewReceipt(Receipt):
    voucher: int


def round_trip(annotation, value):
    return RecordedValueCodec(annotation, "the value").decode(
        RecordedValueCodec(annotation, "the value").encode(value)
    )


def digest(annotation, value):
    parameters = ArgumentsCodec(inspect.signature(lambda x: None), "step()", {"x": annotation})
    return parameters.encode((value,), {})[1]


@pytest.mark.parametrize(
    ("annotation", "value"),
    [
        (UUID, OrderId(int=5)),
        (list[Line], Rows([Line(1)])),
        (dict[str, Any], {"row": Row(at=AMBIGUOUS)}),
        (Invoice, Invoice(total=Money(5), at=Moment(2026, 1, 1, fold=1))),
        (Page[Line], Page(items=[Line(1)])),
        (Page[Literal["a"]] | Page[int], Page[Literal["a"]](items=["a"])),
        (DatedBox, DatedBox(Line(1), AMBIGUOUS)),
        (list[Receipt], [{"id": 1, "undeclared": 2}]),
    ],
)
def test_custom_value_comes_back_unchanged(annotation, value):
    copy = round_trip(annotation, value)
    assert (copy, type(copy)) == (value, type(value))
    if isinstance(value, Invoice):
        assert (type(copy.at), copy.at.fold) == (Moment, 1)
    else:
        assert repr(copy) == repr(value)


@pytest.mark.parametrize(
    ("annotation", "value", "expected"),
    [
        (dict[str, Decimal], defaultdict(Decimal, a=Decimal(1)), {"a": Decimal(1)}),
        (dict[str, int], {1: 2}, {"1": 2}),
        (UUID, type("UUID", (UUID,), {})(int=5), UUID(int=5)),
        (SecretStr, "hunter2", SecretStr("hunter2")),
    ],
)
def test_value_is_converted_to_its_annotated_type(annotation, value, expected):
    copy = round_trip(annotation, value)
    assert (copy, type(copy)) == (expected, type(expected))


def test_keys_that_collide_as_text_are_rejected():
    with pytest.raises(TransactionError, match="Expected `str`"):
        round_trip(dict[str, int], {1: 2, "1": 3})


def test_custom_type_with_an_unrecordable_attribute_is_rejected_by_field():
    with pytest.raises(TransactionError, match=r"at `\$.total.cents`"):
        round_trip(Invoice, Invoice(total=Money(object())))


def test_undeclared_key_does_not_hide_a_field_of_newer_code():
    data = RecordedValueCodec(NewReceipt, "the value").encode(
        {"id": 1, "voucher": 2, "undeclared": 3}
    )
    with pytest.raises(RecordedByNewerCode, match="voucher"):
        RecordedValueCodec(Receipt, "the value").decode(data)


def test_digest_of_a_custom_type_depends_on_its_value_only():
    invoices = [Invoice(total=Money(cents)) for cents in (1, 1, 2)]
    first, same, other = (digest(Invoice, invoice) for invoice in invoices)
    assert first == same != other


def test_digest_of_an_updated_model_equals_that_of_the_validated_model():
    updated = Invoice().model_copy(update={"rate": 5, "fee": 3, "at": Moment(2026, 1, 1)})
    validated = Invoice(rate=5, fee=3, at=datetime(2026, 1, 1))
    assert digest(Invoice, updated) == digest(Invoice, validated)


@pytest.mark.parametrize(
    ("annotation", "value"),
    [
        (list[Line], [Line(1)]),
        (dict[str, DatedBox], {"a": DatedBox(Line(1), AMBIGUOUS)}),
        (UUID, type("UUID", (UUID,), {})(int=5)),
    ],
)
def test_event_whose_class_does_not_describe_it_arrives_unchanged(annotation, value):
    received = EventType(annotation, "e").read(encode_event("e", value)).value
    assert repr(received) == repr(value)


def test_event_with_a_mistyped_field_is_rejected():
    with pytest.raises(TransactionError, match="cents"):
        encode_event("e", Line("many"))
    with pytest.raises(ValueError, match="cents"):
        EventType(list[Line], "e").read(encode_event("e", [Line("many")]))


def test_rejection_does_not_show_a_secret_that_was_passed_as_text():
    login = pydantic.create_model("Login", password=(SecretStr, ...), age=(int, ...))
    for encode in (round_trip, digest):
        with pytest.raises(TransactionError, match="age") as rejected:
            encode(login, {"password": "hunter2", "age": "old"})
        assert "hunter2" not in str(rejected.value)
