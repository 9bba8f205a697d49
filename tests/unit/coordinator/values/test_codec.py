"""A value comes back with the same type and meaning at every depth, or is rejected by field."""

from __future__ import annotations

import dataclasses
import ipaddress
from collections import Counter, OrderedDict, defaultdict, deque
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from datetime import UTC, date, datetime, time, timedelta, timezone, tzinfo
from decimal import Decimal
from enum import Enum, IntFlag, StrEnum
from functools import cached_property
from pathlib import Path
from typing import Annotated, Any, Literal, NamedTuple, TypedDict
from uuid import UUID, uuid4
from zoneinfo import ZoneInfo

import msgspec
import pydantic
import pytest
from hypothesis import HealthCheck, given, settings
from hypothesis import strategies as st
from pydantic import BaseModel, ConfigDict, Field, PrivateAttr, RootModel, SecretStr

from syncpoint.coordinator.errors import TransactionError
from syncpoint.coordinator.values import stored, tags
from syncpoint.coordinator.values.codec import ValueCodec
from syncpoint.saga.serialization.values import RecordedByNewerCode, RecordedValueCodec

LISBON = ZoneInfo("Europe/Lisbon")
calls = []


def fingerprint(value):
    """Everything observable about a value, computed independently of the codec."""
    if isinstance(value, BaseModel):
        parts = [
            {name: getattr(value, name) for name in type(value).model_fields},
            value.model_fields_set,
            value.model_extra,
            value.__pydantic_private__,
        ]
        return type(value), fingerprint(parts)
    if dataclasses.is_dataclass(value):
        return type(value), [fingerprint(getattr(value, f.name)) for f in dataclasses.fields(value)]
    if isinstance(value, msgspec.Struct):
        return type(value), fingerprint(msgspec.structs.astuple(value))
    if isinstance(value, dict | frozendict):
        return type(value), [fingerprint(pair) for pair in value.items()]
    if isinstance(value, set | frozenset):
        return type(value), sorted(repr(fingerprint(item)) for item in value)
    if isinstance(value, list | tuple | deque):
        return type(value), [fingerprint(item) for item in value]
    if hasattr(value, "get_secret_value"):
        return type(value), fingerprint(value.get_secret_value())
    return type(value), repr(value)


def round_trip(annotation, value):
    data = RecordedValueCodec(annotation, "the value").encode(value)
    tags._recent.clear()  # as in another process
    return RecordedValueCodec(annotation, "the value").decode(data)


class Size(StrEnum):
    SMALL = "s"


class Corner(Enum):
    ORIGIN = (0, 0)
    NOWHERE = None


class Access(IntFlag):
    READ = 1
    WRITE = 2


class Patch(BaseModel):
    email: str | None = None
    credit: float = 0


class VipPatch(Patch):
    level: int = 1


class Tracked(BaseModel):
    model_config = ConfigDict(extra="allow", frozen=True)
    id: UUID = Field(default_factory=uuid4)
    hidden: int = Field(0, exclude=True)
    _attempts: list[date] = PrivateAttr(default_factory=list)

    @cached_property
    def handle(self):
        return object()


class Aliased(BaseModel):
    first: int = Field(validation_alias="in", serialization_alias="out")
    second: int = Field(validation_alias=pydantic.AliasPath("nested", 0))
    third: int = Field(validation_alias=pydantic.AliasChoices("a", "b"))


class Contact(BaseModel):
    email: pydantic.EmailStr
    named: pydantic.NameEmail
    site: pydantic.HttpUrl
    database: pydantic.PostgresDsn
    address: pydantic.IPvAnyAddress
    network: ipaddress.IPv4Network
    folder: Path
    quota: pydantic.ByteSize
    raw: pydantic.Json[list[int]]
    blob: pydantic.Base64Bytes


class Login(BaseModel):
    password: SecretStr
    key: pydantic.SecretBytes
    born: pydantic.Secret[date]


class Page[T](BaseModel):
    items: list[T]


class Cat(BaseModel):
    name: str


class Dog(BaseModel):
    name: str


class Tree(BaseModel):
    children: list[Tree] = []
    payload: Any = None


class Tags(RootModel[list[str]]):
    _source: str = "web"


class Doubled(BaseModel):
    cents: int

    @pydantic.field_validator("cents")
    @classmethod
    def double(cls, cents):
        calls.append("validator")
        return 2 * cents

    @pydantic.field_serializer("cents")
    def as_text(self, cents):
        calls.append("serializer")
        return f"{cents} cents"

    def model_post_init(self, context):
        calls.append("post_init")


@pydantic.dataclasses.dataclass
class Checked:
    cents: Annotated[int, pydantic.AfterValidator(lambda n: calls.append("validator") or n + 1)]
    email: pydantic.EmailStr = "ada@example.com"


@dataclass(frozen=True, slots=True)
class Slot:
    at: datetime


@dataclass
class Taxed:
    cents: int

    def __post_init__(self):
        self.cents += 7
        self.label = f"{self.cents} cents"


@dataclass
class Box[T]:
    content: T


class Packed(msgspec.Struct, frozen=True, array_like=True, rename="camel"):
    due_at: datetime
    note: str | msgspec.UnsetType = msgspec.UNSET


class Point(NamedTuple):
    at: datetime


class Row(TypedDict):
    at: datetime


def tracked():
    model = Tracked(hidden=3, coupon=Decimal("1.50"))
    model._attempts.append(date(2026, 1, 2))
    assert model.handle
    return model


AMBIGUOUS = datetime(2026, 10, 25, 1, 30, tzinfo=LISBON, fold=1)
LOGIN = Login(password="hunter2", key=b"\xff", born=date(1990, 1, 2))
CONTACT = Contact(
    email="ada@example.com",
    named="Ada <ada@example.com>",
    site="https://example.com/a?b=1",
    database="postgresql://a:1,b:2/shop",
    address="::1",
    network="10.0.0.0/8",
    folder="/srv",
    quota="1KiB",
    raw="[1]",
    blob=b"/w==",
)
EXAMPLES = [
    Patch(email=None),
    tracked(),
    Aliased.model_validate({"in": 1, "nested": [2], "b": 3}),
    CONTACT,
    LOGIN,
    Page[Cat](items=[Cat(name="a")]),
    Page(items=[Dog(name="a"), Slot(AMBIGUOUS)]),
    Tree(
        children=[Tree(payload={"$type": (1, {2})})], payload=Page[list[int] | None](items=[None])
    ),
    Tags(["a"]),
    RootModel[dict[str, int] | None](None),
    Doubled(cents=1),
    Checked(1),
    Taxed(1),
    Slot(AMBIGUOUS),
    Packed(AMBIGUOUS),
    Point(AMBIGUOUS),
    datetime(2026, 1, 1, tzinfo=timezone(timedelta(hours=1), "CET")),
    time(1, 30, tzinfo=LISBON),
    SecretStr("x"),
    Path("a/b"),
    Access.READ | Access.WRITE,
]


@pytest.mark.parametrize(
    ("annotation", "value"),
    [
        *((type(example), example) for example in EXAMPLES),
        (Patch, VipPatch(level=2)),
        (Page, Page[Cat](items=[])),
        (list[Cat | Dog], [Dog(name="a"), Cat(name="a")]),
        (list[Cat] | list[Dog], [Dog(name="a")]),
        (pydantic.EmailStr, "ada@example.com"),
        (pydantic.HttpUrl | None, CONTACT.site),
        (pydantic.Secret[date], LOGIN.born),
        (Box[Slot], Box(Slot(AMBIGUOUS))),
        (Row, {"at": AMBIGUOUS}),
        (Sequence[int], (1, 2)),
        (Mapping[str, int], OrderedDict(b=1, a=2)),
        (Mapping[str, int], frozendict(b=1, a=2)),
        (frozendict[str, Slot], frozendict(a=Slot(AMBIGUOUS))),
        (frozendict[str, Any], frozendict(a=Size.SMALL)),
        (dict[str, list[int]], defaultdict(list, a=[1])),
        (dict[tuple[int, int], Size], {(1, 2): Size.SMALL}),
        (str, Size.SMALL),
        (float | None, float("nan")),
        (float, float("nan")),
        (dict[int, list[float]], {1: [float("inf"), float("-inf")]}),
        (Any, [Corner.ORIGIN, Corner.NOWHERE, Counter("aab"), deque([1], 3), b"", Decimal("1.0")]),
    ],
    ids=lambda case: getattr(case, "__name__", type(case).__name__),
)
def test_round_trip_keeps_type_and_meaning_and_runs_no_user_code(annotation, value):
    calls.clear()
    copy = round_trip(annotation, value)
    assert calls == []
    assert fingerprint(copy) == fingerprint(value)
    assert repr(copy) == repr(value)


ZONES = st.sampled_from([None, UTC, LISBON, timezone(timedelta(hours=-3, seconds=1))])
LEAVES = [
    (int, st.integers()),
    (bool, st.booleans()),
    (str, st.text(max_size=5) | st.just("$type")),
    (float, st.floats(allow_nan=False, allow_infinity=False)),
    (bytes, st.binary(max_size=5)),
    (Decimal, st.decimals(allow_nan=False)),
    (UUID, st.uuids()),
    (date, st.dates()),
    (timedelta, st.timedeltas()),
    (datetime, st.datetimes(timezones=ZONES)),
    (Size, st.just(Size.SMALL)),
    (Literal["a", "b"], st.sampled_from("ab")),
]
MODELS = [
    (SecretStr, st.text(max_size=3).map(SecretStr)),
    (Patch, st.sampled_from([Patch(), Patch(email=None), VipPatch(credit=1)])),
    (Cat | Dog, st.sampled_from([Cat(name="a"), Dog(name="a")])),
    (Any, st.one_of([values for _, values in LEAVES])),
]


def wrap(container, inner):
    """Return an annotation and a strategy for `inner` inside a container."""
    annotation, values = inner
    lists = st.lists(values, max_size=2)
    match container:
        case "list":
            return list[annotation], lists
        case "tuple":
            return tuple[annotation, int], st.tuples(values, st.integers())
        case "optional":
            return annotation | None, st.none() | values
        case "dict":
            keys = st.sampled_from(["a", "$value", "$secret"])
            return dict[str, annotation], st.dictionaries(keys, values, max_size=2)
        case "dataclass":
            cls = dataclasses.make_dataclass("Data", [("field", annotation)])
            return cls, st.builds(cls, values)
        case "struct":
            cls = msgspec.defstruct("Struct", [("a_field", annotation)], rename="camel")
            return cls, st.builds(cls, values)
    cls = pydantic.create_model(
        "Model",
        __config__=ConfigDict(arbitrary_types_allowed=True),
        field=(annotation, ...),
        other=(UUID, Field(default_factory=uuid4)),
    )
    return cls, values.map(lambda value: cls.model_construct(field=value))


CONTAINERS = st.sampled_from(["list", "tuple", "optional", "dict", "dataclass", "struct", "model"])


@settings(max_examples=300, deadline=None, suppress_health_check=list(HealthCheck))
@given(st.sampled_from(LEAVES + MODELS), st.lists(CONTAINERS, max_size=4), st.data())
def test_round_trip_of_nested_types(leaf, containers, data):
    annotation, values = leaf
    for container in containers:
        annotation, values = wrap(container, (annotation, values))
    value = data.draw(values)
    assert fingerprint(round_trip(annotation, value)) == fingerprint(value)


class Seasonal(tzinfo):
    def utcoffset(self, moment):
        return None if moment is None else timedelta(hours=moment.month // 6)


@settings(max_examples=100, deadline=None, suppress_health_check=list(HealthCheck))
@given(
    st.sampled_from([(Any, object()), (datetime, datetime(2026, 1, 1, tzinfo=Seasonal()))]),
    st.lists(st.sampled_from(["dataclass", "struct", "model"]), min_size=1, max_size=3),
    st.data(),
)
def test_rejection_names_the_field_at_any_depth(leaf, containers, data):
    annotation, values = leaf[0], st.just(leaf[1])
    for container in containers:
        annotation, values = wrap(container, (annotation, values))
    path = ".".join("a_field" if name == "struct" else "field" for name in reversed(containers))
    with pytest.raises(TransactionError, match=rf"at `\$\.{path}`"):
        RecordedValueCodec(annotation, "the value").encode(data.draw(values))


def test_rejection_of_a_value_that_contains_itself():
    tree = Tree()
    tree.children.append(tree)
    with pytest.raises(TransactionError, match="contains itself"):
        RecordedValueCodec(Tree, "the value").encode(tree)


def test_conversion_to_the_annotated_type_keeps_time_zones():
    assert fingerprint(round_trip(Slot, {"at": AMBIGUOUS})) == fingerprint(Slot(AMBIGUOUS))
    assert round_trip(Box[float], {"content": 1, "other": 2}) == Box(1.0)
    assert round_trip(Doubled, {"cents": 1}).cents == 2


def test_display_needs_no_classes_and_masks_secrets():
    data = RecordedValueCodec(list[Any], "the value").encode(
        [LOGIN, Patch(credit=1), Tags(["a"]), AMBIGUOUS]
    )
    assert stored.to_plain(data) == [
        dict.fromkeys(["password", "key", "born"], "**********"),
        {"credit": 1.0, "email": None},
        ["a"],
        "2026-10-25T01:30:00Z",
    ]


@pytest.mark.parametrize("prefix", [stored.COMPATIBLE, stored.EXACT])
def test_exact_json_is_read_with_either_prefix(prefix):
    value = RecordedValueCodec(Patch, "the value").decode(
        prefix + b'{"email":"a","$unset":{"credit":0}}'
    )
    assert fingerprint(value) == fingerprint(Patch(email="a"))


def test_plain_json_of_earlier_releases_is_validated_as_before():
    assert RecordedValueCodec(Doubled, "the value").decode(b'{"cents":1}').cents == 2


def define(container, **fields):
    """Define a version of the class `Order` with these integer fields and defaults."""
    specs = [(name, int, default) for name, default in fields.items()]
    match container:
        case "dataclass":
            return dataclasses.make_dataclass("Order", specs)
        case "struct":
            return msgspec.defstruct("Order", specs, forbid_unknown_fields=True)
        case "array":
            return msgspec.defstruct("Order", specs, array_like=True)
        case "typed dict":
            return TypedDict("Order", dict.fromkeys(fields, int), total=False)
    return pydantic.create_model("Order", **{name: (int, value) for name, value in fields.items()})


@pytest.mark.parametrize(
    "at", [datetime(2026, 1, 1, tzinfo=UTC), AMBIGUOUS], ids=["plain", "exact"]
)
@pytest.mark.parametrize("container", ["dataclass", "struct", "array", "typed dict", "model"])
def test_unknown_field_is_never_dropped_and_a_missing_one_gets_its_default(container, at):
    old, new = define(container, cents=0), define(container, cents=0, voucher=5)
    before, after = (
        RecordedValueCodec(tuple[datetime, dict[str, list[Box[cls | None]]]], "the value")
        for cls in (old, new)
    )
    with pytest.raises(RecordedByNewerCode, match=r"is not defined here - at `\$\[1\].*content`"):
        before.decode(after.encode((at, {"a": [Box(new(cents=1, voucher=2))]})))
    _, upgraded = after.decode(before.encode((at, {"a": [Box(old(cents=1))]})))
    assert upgraded == {"a": [Box(new(cents=1))]}


@pytest.mark.parametrize("head", ["|", "Union"])
def test_both_stored_tags_of_a_union_are_read(head):
    assert tags.find_class(["list", [head, "int", "str"]]) == list[int | str]


type Nested = int | list[Nested]


def test_recursive_type_alias_is_rejected():
    with pytest.raises(TypeError, match="its type alias refers to itself"):
        ValueCodec(Nested)
