"""Values keep their meaning between `json=` and `value_type=`, as JSON that any parser reads."""

from __future__ import annotations

import dataclasses
import itertools
import json
import math
import subprocess
import sys
import traceback
from collections.abc import Iterable
from datetime import UTC, datetime
from decimal import Decimal
from operator import attrgetter
from types import MappingProxyType
from typing import Annotated, Any, Literal
from uuid import UUID

import msgspec
import pydantic
import pytest
from django.utils.functional import lazystr
from django.utils.safestring import SafeString

from syncpoint import ConfigurationError, Coordinator
from syncpoint.kafka import Kafka
from syncpoint.participants.kafka.json_values import create_deserializer, encode_json
from tests.support.closed_port import CLOSED_ADDRESS
from tests.support.frozen_time import freeze_time


class Line(pydantic.BaseModel):
    unit_price: Decimal = pydantic.Field(alias="unitPrice")
    weight: float | None = None


class Cart(pydantic.BaseModel, strict=True):
    id: UUID
    at: datetime
    lines: list[Line]


@dataclasses.dataclass
class Parcel:
    id: UUID
    at: datetime
    lines: list[Line]
    label: bytes = b"\xff"
    limit: float = -math.inf


class Shipment(msgspec.Struct, rename="camel"):
    id: UUID
    at: datetime
    lines: list[Line]
    total_price: Decimal = Decimal("0.10")


@pydantic.dataclasses.dataclass
class Coupon:
    code: str = pydantic.Field(alias="couponCode")


LINE = Line(unitPrice=Decimal("1.10"), weight=math.inf)
FIELDS = {"id": UUID(int=7), "at": datetime(2030, 1, 2, 3, 4, 5, 6, UTC), "lines": [LINE]}


@pytest.mark.parametrize(
    ("value", "value_type"),
    [
        *((cls(**FIELDS), cls) for cls in (Cart, Parcel, Shipment)),
        ({"é": [1, None, "NaN", 2**70]}, dict),
        ({UUID(int=1): LINE}, dict[UUID, Line]),
        ([Coupon(couponCode="a")], list[Coupon]),
        (Parcel(**FIELDS), Parcel | None),
        ([Parcel(**FIELDS)], list[Parcel]),
        (MappingProxyType({"note": SafeString("a")}), dict),
        ({"note": lazystr("a")}, dict),
        (LINE, Cart | Line),
        (None, Cart | None),
    ],
)
def test_value_round_trips_as_standard_json(value, value_type):
    data = encode_json(value, None)
    json.loads(data, parse_constant=pytest.fail)
    assert create_deserializer(value_type)(data) == value


def test_frozen_times_are_encoded_like_real_ones():
    at = FIELDS["at"]
    expected = encode_json([at, at.date()], None)
    with freeze_time(at):
        now = datetime.now(UTC)
        assert encode_json([now, now.date()], None) == expected


def test_text_that_spells_nan_does_not_relax_validation():
    with pytest.raises(ValueError, match=r"Expected `int`.*\$\[1\]"):
        create_deserializer(tuple[str, int])(b'["NaN", "3"]')


def test_nan_round_trips_as_a_string():
    data = encode_json(Line(unitPrice=1, weight=math.nan), None)
    assert data == b'{"unitPrice":"1","weight":"NaN"}'
    assert math.isnan(create_deserializer(Line)(data).weight)
    assert math.isnan(create_deserializer(float | None)(encode_json(math.nan, None)))


class GiftLine(Line):
    note: str


@dataclasses.dataclass
class Box:
    size: int


@dataclasses.dataclass
class GiftBox(Box):
    note: str


@dataclasses.dataclass
class Pallet:
    line: Line


class OpenLine(Line, extra="allow"):
    pass


class PlainLine(Line):
    margin: int = pydantic.Field(0, exclude=True)


GIFT = GiftLine(unitPrice=1, note="for Ada")


def hold(annotation, value):
    return pydantic.create_model("Holder", held=(annotation, ...))(held=value)


@pytest.mark.parametrize(
    ("value", "lost"),
    [
        (hold(Line, GIFT), "a GiftLine in a field of type Line would lose note"),
        (hold(Line | None, GIFT), "note"),
        (hold(dict[str, list[Line]], {"a": [LINE, GIFT]}), "note"),
        (hold(Cart, Cart(**FIELDS | {"lines": [GIFT]})), "note"),
        (hold(Pallet, Pallet(GIFT)), "note"),
        (hold(Box, GiftBox(1, "for Ada")), "GiftBox in a field of type Box would lose note"),
        (hold(pydantic.BaseModel, GIFT), "note, unitPrice, weight"),
        (hold(Line, OpenLine(unitPrice=1, Ada=1)), "its extra fields"),
        (pydantic.RootModel[list[Line]]([GIFT]), "note"),
        ({"carts": [Box(hold(Line, GIFT))]}, "note"),
        (hold(Iterable[Line], [LINE, GIFT]), "note"),
        (hold(Any, hold(dict[str, Iterable[Iterable[Line]]], {"a": [[GIFT]]})), "note"),
        (pydantic.RootModel[list[Iterable[Line]]]([[GIFT]]), "note"),
    ],
)
def test_json_rejects_a_subclass_whose_fields_would_be_lost(value, lost):
    reason = encode_json(value, None).reason
    assert lost in reason and "SerializeAsAny" in reason and "Ada" not in reason


@pytest.mark.parametrize(
    ("value", "has_note"),
    [
        (GIFT, True),
        (Pallet(GIFT), True),
        (hold(pydantic.SerializeAsAny[Line], GIFT), True),
        (hold(Line | GiftLine, GIFT), True),
        (hold(Any, GIFT), True),
        (hold(Iterable[GiftLine], [GIFT]), True),
        (hold(Iterable[Line], [LINE]), False),
        (hold(Annotated[Iterable[int], pydantic.Field(exclude=True)], itertools.count()), False),
        (hold(Line, PlainLine(unitPrice=1)), False),
        (hold(Annotated[Line, pydantic.PlainSerializer(lambda line: {"id": 1})], GIFT), False),
        (hold(Annotated[Line, pydantic.Field(exclude=True)], GIFT), False),
    ],
)
def test_json_accepts_a_subclass_that_loses_nothing_by_accident(value, has_note):
    assert (b"for Ada" in encode_json(value, None)) == has_note


class Quote(pydantic.BaseModel, strict=True):
    price: Decimal = pydantic.Field(validation_alias=pydantic.AliasPath("prices", 0))
    rate: float
    other: Any


@pytest.mark.parametrize("price", ["25.000000000000000001", "-1234567890123456789012", "1e-400"])
@pytest.mark.parametrize(
    ("value_type", "document", "path"),
    [
        (Line, '{"unitPrice": N}', "unit_price"),
        (Line | None, '{"unitPrice": "N"}', "unit_price"),
        (Pallet, '{"line": {"unitPrice": N}}', "line.unit_price"),
        (Quote, '{"prices": [N], "rate": N, "other": N}', "price"),
        (pydantic.RootModel[Decimal], "N", "root"),
    ],
)
def test_long_decimal_keeps_its_digits(value_type, document, path, price):
    value = create_deserializer(value_type)(document.replace("N", price).encode())
    assert attrgetter(path)(value) == Decimal(price)
    assert not isinstance(getattr(value, "other", None), str)


class Paid(pydantic.BaseModel):
    kind: Literal["paid"]
    amount: Decimal


class Measured(pydantic.BaseModel, strict=True):
    kind: Literal["measured"]
    amount: float


class OtherEvent(pydantic.BaseModel):
    kind: str
    amount: Any


class Refund(pydantic.BaseModel):
    reason: str
    amount: Decimal


@pytest.mark.parametrize(
    ("value_type", "kind", "amount_type"),
    [
        (Paid | Measured, "paid", Decimal),
        (Paid | Measured, "measured", float),
        (Annotated[Paid | Measured, pydantic.Field(discriminator="kind")], "measured", float),
        (Paid | OtherEvent, "paid", Decimal),
        (Paid | OtherEvent, "counted", float),
        (Refund | OtherEvent, "counted", float),
        (Paid | dict[str, Any], "counted", float),
    ],
)
def test_long_number_has_the_type_of_its_own_member_of_a_union(value_type, kind, amount_type):
    amount = "25.000000000000000001"
    event = create_deserializer(value_type)(f'{{"kind": "{kind}", "amount": {amount}}}'.encode())
    assert dict(event)["amount"] == amount_type(amount)


def test_model_with_iterable_can_be_sent_twice():
    class Pallet(pydantic.BaseModel, frozen=True):
        layers: Iterable[Iterable[int]]

    pallet = Pallet(layers=[[1, 2], [3]])
    assert [encode_json(pallet, None) for _ in range(3)] == 3 * [b'{"layers":[[1,2],[3]]}']


class Reading(pydantic.BaseModel):
    amount: float


@pytest.mark.parametrize(
    ("value_type", "document"),
    [
        (pydantic.RootModel[Decimal | str], "N"),
        (list[Refund | Reading], '[{"reason": "late", "amount": N}]'),
    ],
)
@pytest.mark.parametrize("amount", ["25.000000000000000001", "1e-400"])
def test_ambiguous_union_rejects_a_decimal_that_would_be_rounded(value_type, document, amount):
    deserialize = create_deserializer(value_type)
    assert "Decimal('25.5')" in repr(deserialize(document.replace("N", "25.5").encode()))
    with pytest.raises(ValueError, match="send it as a string"):
        deserialize(document.replace("N", amount).encode())


def test_ambiguous_union_accepts_a_long_number_as_a_float():
    deserialize = create_deserializer(pydantic.RootModel[Decimal | float])
    assert repr(deserialize(b"25.000000000000000001").root) == "25.0"


def test_long_decimal_keeps_its_digits_in_collections():
    price = Decimal("25.000000000000000001")
    holder = pydantic.RootModel[dict[str, list[tuple[float, Decimal | None]]]]
    value = create_deserializer(holder)(f'{{"a": [[{price}, {price}], [NaN, null]]}}'.encode())
    assert value.root["a"][0] == (25.0, price)


@pytest.mark.parametrize("cls", [Cart, Parcel, Shipment])
def test_error_names_the_field_without_its_input(cls):
    data = encode_json(FIELDS | {"lines": [{"unitPrice": "ada-lovelace"}]}, None)
    with pytest.raises(ValueError, match=r"\$\.lines.*unitPrice") as raised:
        create_deserializer(cls)(data)
    assert "lovelace" not in "".join(traceback.format_exception(raised.value))


@pytest.mark.parametrize("cls", [Cart, Parcel, Shipment])
def test_tombstone_needs_an_optional_type(cls):
    assert create_deserializer(cls | None)(None) is None
    with pytest.raises(ValueError, match=rf"tombstone.*{cls.__name__} \| None"):
        create_deserializer(cls)(None)


@pytest.mark.parametrize(
    "options",
    [
        {"value_type": "Cart"},
        {"value_type": json.loads},
        {"value_type": dataclasses.make_dataclass("Offer", [("coupon", Coupon)])},
        {"value_type": json.JSONDecoder},
        {"value_type": Cart, "value_deserializer": int},
    ],
)
def test_unusable_value_type_is_rejected_at_declaration(options):
    with pytest.raises(ConfigurationError, match="value_type"):
        Kafka("events", CLOSED_ADDRESS, mode="prepared").consumer("orders", "billing", **options)


def test_pydantic_is_optional():
    program = """
import sys
sys.modules["pydantic"] = None
from syncpoint.participants.kafka.json_values import create_deserializer, encode_json
assert create_deserializer(set[int])(encode_json({1}, None)) == {1}
"""
    subprocess.run([sys.executable, "-c", program], check=True)


def test_outbox_implies_its_mode_in_a_configuration_file(tmp_path):
    path = tmp_path / "syncpoint.toml"
    path.write_text(f"""
cluster = "shop"
log = "sqlite:///{tmp_path}/log.db"
[participants]
shop = {{kind = "postgresql", url = "postgresql://{CLOSED_ADDRESS}/shop"}}
events = {{kind = "kafka", bootstrap_servers = "{CLOSED_ADDRESS}", outbox = "shop"}}
""")
    _, events = Coordinator.from_config(path).participants
    assert events.mode == "outbox"
