"""Arguments and results round-trip across processes, or are rejected immediately."""

from __future__ import annotations

import asyncio
from dataclasses import dataclass, field, replace
from datetime import UTC, date, datetime, timedelta, timezone
from decimal import Decimal
from enum import Enum
from typing import Any, Literal
from uuid import UUID

import msgspec
import pydantic
import pytest
from hypothesis import given
from hypothesis import strategies as st

from syncpoint.coordinator.errors import (
    ConfigurationError,
    StepFailed,
    TransactionAborted,
    TransactionError,
)
from syncpoint.coordinator.values import stored
from syncpoint.coordinator.values.codec import ValueCodec
from syncpoint.saga.replay.runner import to_cause, to_step_failure
from syncpoint.saga.serialization.exceptions import DeclaredErrorCodec, safe_str
from syncpoint.saga.serialization.signature import InstanceRegistry, RecordedFunction
from syncpoint.saga.serialization.values import MAX_VALUE_BYTES, RecordedValueCodec, digest


class Colour(Enum):
    RED = "red"


@dataclass
class Item:
    sku: str
    count: int = 1


@dataclass
class Order:
    id: UUID
    items: list[Item]
    total: Decimal
    at: datetime
    colours: set[Colour] = field(default_factory=set)
    notes: dict[str, str | None] = field(default_factory=dict)


class Card(msgspec.Struct, tag=True):
    number: str


class Cash(msgspec.Struct, tag=True):
    coins: tuple[int, ...] = ()


class Address(pydantic.BaseModel):
    street: str
    since: date | None = None


class Office(Address):
    floor: int = 0


class Password(pydantic.BaseModel):
    text: pydantic.SecretStr


ORDER = Order(
    UUID(int=7),
    [Item("a"), Item("b", 2)],
    Decimal("19.90"),
    datetime(2026, 3, 1, 12, tzinfo=timezone(timedelta(hours=2))),
    {Colour.RED},
    {"gift": None},
)


@pytest.mark.parametrize(
    ("kind", "value"),
    [
        (Order, ORDER),
        (Card | Cash, Card("4111")),
        (Card | Cash, Cash((1, 2))),
        (Address | None, Address(street="Main", since=date(2020, 1, 2))),
        (list[Address], [Address(street="Main")]),
        (dict[int, bytes], {2**70: b"\x00\xff"}),
        (Literal["a", "b"], "b"),
        (None, None),
        (Any, {"plain": [1, 2.5, True]}),
        (timedelta, timedelta(days=1)),
        (Item | Address, Item("mug")),
        (Item | Address, Address(street="Main")),
        (Password, Password(text=pydantic.SecretStr("x"))),
        (dict[str, list[Address]], {"ada": [Office(street="Main")]}),
    ],
    ids=str,
)
def test_supported_value_round_trips(kind: Any, value: object) -> None:
    recorded = RecordedValueCodec(kind, "the value")
    restored = recorded.decode(recorded.encode(value))
    assert (type(restored), restored) == (type(value), value)


@pytest.mark.parametrize("kind", [asyncio.Event, list[Item | Order], str | bytes])
def test_unsupported_type_is_rejected_at_definition(kind: Any) -> None:
    with pytest.raises(ConfigurationError, match=r"^the value cannot be recorded: .*dataclasses"):
        RecordedValueCodec(kind, "the value")


@pytest.mark.parametrize(
    ("kind", "value", "why"),
    [
        (int, "one", "Expected `int`, got `str`"),
        (float, None, "Expected `float`, got `null`"),
        (int, float("nan"), "Expected `int`, got `float`"),
        (tuple[float, int], (float("nan"), "a"), "Expected `int`, got `str`"),
        (Any, ORDER, "annotate Order"),
        (Item, msgspec.structs.replace, "plain values"),
        (str, "x" * MAX_VALUE_BYTES, f"at most {MAX_VALUE_BYTES}: pass an id"),
    ],
)
def test_lossy_value_is_rejected(kind: Any, value: object, why: str) -> None:
    with pytest.raises(TransactionError, match=r"^the value(, a|  ?has)") as refused:
        RecordedValueCodec(kind, "the value").encode(value)
    assert why in str(refused.value)


@dataclass
class Gift(Item):
    message: str = ""


class Parcels(msgspec.Struct):
    latest: tuple[Item, ...]
    by_name: dict[str, Item | None]


@dataclass(frozen=True)
class Place:
    row: int


@dataclass(frozen=True)
class Box(Place):
    chairs: int = 4


@pytest.mark.parametrize(
    ("kind", "value", "lost"),
    [
        (list[Item], [Item("mug"), Gift("mug", 1, "for you")], "Gift .* as a Item: annotate Gift"),
        (Order, replace(ORDER, items=[Gift("mug")]), "a Gift"),
        (Parcels, Parcels((Item("mug"), Gift("mug")), {}), "a Gift"),
        (Parcels | None, Parcels((), {"a": None, "b": Gift("mug")}), "a Gift"),
        (frozenset[Place], frozenset({Place(1), Place(2), Box(3)}), "a Box"),
        (dict[str, Any], {"order": Item("mug")}, "Item would come back as a dict"),
        (list, [Item("mug")], "Item would come back as a dict"),
    ],
)
def test_lossy_nested_value_is_rejected(kind: Any, value: object, lost: str) -> None:
    with pytest.raises(TransactionError, match=lost):
        RecordedValueCodec(kind, "the value").encode(value)

    async def give(value: kind) -> None: ...

    with pytest.raises(TransactionError, match=rf"argument 'value' of give\(\).*{lost}"):
        RecordedFunction(give, InstanceRegistry()).arguments_codec.encode((value,), {})


def test_set_round_trips_in_any_order() -> None:
    places = {Place(number) for number in range(50)}
    recorded = RecordedValueCodec(set[Place], "the places")
    assert recorded.decode(recorded.encode(places)) == places


async def place(order: Order, urgent: bool = False, *, to: Address | None = None) -> None: ...


def test_arguments_are_recorded_by_name() -> None:
    parameters = RecordedFunction(place, InstanceRegistry()).arguments_codec
    data, _ = parameters.encode((ORDER,), {"to": Address(street="Main")})
    assert set(stored.parse(data)) == {"order", "urgent", "to"}
    assert parameters.decode(data) == ([ORDER, False], {"to": Address(street="Main")})


@pytest.mark.parametrize(
    ("args", "kwargs", "kind", "why"),
    [
        ((), {}, TypeError, r"^place\(\) cannot .*: missing a required argument: 'order'"),
        ((ORDER, True, None), {}, TypeError, "too many positional arguments"),
        ((ORDER,), {"order": ORDER}, TypeError, "multiple values for argument 'order'"),
        ((ORDER, "yes"), {}, TransactionError, r"argument 'urgent' of place\(\), a str \('yes'\)"),
        ((3,), {}, TransactionError, r"argument 'order' of place\(\), an? int \(3\)"),
    ],
)
def test_invalid_call_names_its_argument(
    args: tuple[Any, ...], kwargs: dict[str, Any], kind: type[Exception], why: str
) -> None:
    with pytest.raises(kind, match=why):
        RecordedFunction(place, InstanceRegistry()).arguments_codec.encode(args, kwargs)


def test_oversized_arguments_error_names_the_largest() -> None:
    large = replace(ORDER, notes={"all": "x" * MAX_VALUE_BYTES})
    with pytest.raises(TransactionError, match=r"most of it argument 'order', has \d+ bytes"):
        RecordedFunction(place, InstanceRegistry()).arguments_codec.encode((large, True), {})


def test_incompatible_record_error_names_the_fix() -> None:
    parameters = RecordedFunction(place, InstanceRegistry()).arguments_codec
    with pytest.raises(TransactionError, match=r"recorded by an older program.*`order`.*default"):
        parameters.decode(b"{}")


@dataclass(kw_only=True)
class NewItem:
    """`Item` of a later version: its fields in another order, and one more."""

    count: int = 1
    sku: str
    colour: Colour | None = None


@given(st.text(), st.integers(0, 3))
def test_digest_ignores_new_field_with_default(sku: str, count: int) -> None:
    assert digest([Item(sku, count)]) == digest([NewItem(sku=sku, count=count)])
    assert digest(Item(sku, count)) != digest(Item(sku, count + 1))


def test_digest_ignores_order_of_sets_and_keys() -> None:
    names = [f"name {number}" for number in range(50)]
    assert digest(set(names)) == digest({*names[25:], *names[:25]})
    assert digest(dict.fromkeys(names)) == digest(dict.fromkeys(reversed(names)))
    assert digest(names) != digest(names[::-1])
    assert digest(Card("1")) != digest(Cash())


def digest_untyped(value: object) -> str:
    return digest(ValueCodec(dict[str, Any]).encode({"tags": value}).comparable)


def test_digest_ignores_order_of_a_set_without_annotation() -> None:
    names = {f"name {number}" for number in range(50)}
    in_larger_table = names | set(range(1000))
    for number in range(1000):
        in_larger_table.remove(number)
    assert list(names) != list(in_larger_table)
    assert digest_untyped(names) == digest_untyped(in_larger_table) != digest_untyped({"a", "b"})


def test_set_of_numbers_without_annotation_keeps_its_stored_digest() -> None:
    assert digest_untyped({1, 2, 3}) == digest({"tags": [1, 2, 3]})


def test_digest_ignores_order_of_non_string_keys() -> None:
    assert digest({1: "a", 2: "b"}) == digest({2: "b", 1: "a"}) != digest({1: "b", 2: "a"})


class Parcel(pydantic.BaseModel):
    weight: int
    price: int = pydantic.Field(default_factory=lambda fields: 2 * fields["weight"])


def test_digest_handles_default_derived_from_other_fields() -> None:
    assert digest(Parcel(weight=1)) != digest(Parcel(weight=1, price=3))


def test_digest_is_stable_across_versions() -> None:
    assert digest([ORDER, Card("1"), None]) == "317beab5fa80", "running sagas would be parked"


class SoldOut(Exception):
    def __init__(self, sku: str, left: Decimal) -> None:
        super().__init__(f"{sku} is sold out")
        self.sku = sku
        self.left = left
        self.lock = asyncio.Event


class Gone(SoldOut):
    pass


@pytest.mark.parametrize("kind", [SoldOut, Gone])
def test_declared_error_keeps_its_attributes(kind: type[SoldOut]) -> None:
    declared = DeclaredErrorCodec([SoldOut], "reserve()")
    error = kind("apple", Decimal("0.5"))
    error.add_note("for bob")
    restored = declared.decode(declared.encode(error))
    assert (type(restored), str(restored)) == (kind, "apple is sold out")
    assert isinstance(restored, SoldOut)
    assert (restored.sku, restored.left, restored.__notes__) == (
        "apple",
        Decimal("0.5"),
        ["for bob"],
    )


def test_unrestorable_error_keeps_name_and_message() -> None:
    class Sealed(Exception):
        def __new__(cls, *args: object, key: str = "") -> Any:
            return {"right": super().__new__(cls)}[key]

        def __init__(self, message: str, key: str) -> None:
            super().__init__(message)

    declared = DeclaredErrorCodec([Sealed], "reserve()")
    reasons: list[str] = []
    restored = declared.decode(declared.encode(Sealed("no", key="right")), reasons.append)
    assert repr(restored) == "StepFailed('Sealed', 'no')"
    assert "Sealed, which cannot be rebuilt" in reasons[0]


def test_error_no_longer_declared_keeps_its_name() -> None:
    data = DeclaredErrorCodec([SoldOut], "reserve()").encode(SoldOut("apple", Decimal(0)))
    assert repr(DeclaredErrorCodec([], "reserve()").decode(data)) == (
        "StepFailed('SoldOut', 'apple is sold out')"
    )


@pytest.mark.parametrize(
    "kind",
    [Exception, TimeoutError, OSError, ConnectionResetError, StepFailed, TransactionAborted, str],
)
def test_ambiguous_error_types_cannot_be_declared(kind: Any) -> None:
    with pytest.raises(ConfigurationError, match=r"^errors of reserve\(\): "):
        DeclaredErrorCodec([kind], "reserve()")


def test_single_exception_group_is_unwrapped() -> None:
    group = ExceptionGroup("in a task group", [ExceptionGroup("again", [KeyError("sku")])])
    assert to_step_failure(group).error == "KeyError"
    assert to_cause(group, []).message == "'sku'"
    several = ExceptionGroup("two", [KeyError("sku"), ValueError("n")])
    assert safe_str(several) == "two (2 sub-exceptions): KeyError: 'sku'; ValueError: n"


class Mute(Exception):
    def __str__(self) -> str:
        raise RuntimeError("no")


def test_safe_str_handles_broken_and_long_messages() -> None:
    assert safe_str(Mute()) == "<str() failed>"
    assert len(safe_str(ValueError("x" * 10_000))) == 2000


def test_datetime_keeps_time_zone() -> None:
    recorded = RecordedValueCodec(datetime, "the time")
    at = datetime(2026, 3, 1, 12, tzinfo=timezone(timedelta(hours=2)))
    assert recorded.decode(recorded.encode(at)).utcoffset() == timedelta(hours=2)
    assert recorded.decode(recorded.encode(at)) == at.astimezone(UTC)
