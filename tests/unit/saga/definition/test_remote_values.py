"""A value keeps its meaning between two services that each define their own classes."""

from __future__ import annotations

from collections import OrderedDict
from dataclasses import dataclass, field
from datetime import datetime
from decimal import Decimal
from enum import Enum
from typing import Annotated, Literal, NamedTuple
from uuid import UUID
from zoneinfo import ZoneInfo

import msgspec
import pydantic
import pytest

from syncpoint import ConfigurationError, Coordinator, Sagas, TransactionError
from syncpoint.coordinator.values import stored
from syncpoint.saga.serialization.exceptions import DeclaredErrorCodec
from syncpoint.saga.serialization.signature import get_definition
from syncpoint.saga.serialization.values import InputArguments

NOON = datetime(2026, 6, 1, 12, tzinfo=ZoneInfo("Europe/Paris"))
"""Its time zone makes any value that contains it take the exact form."""


def define_values():
    """Return annotations and values of new classes, by name."""

    class Color(Enum):
        RED = "red"

    class Parcel(pydantic.BaseModel):
        tracking_id: str | None = pydantic.Field(None, alias="trackingId")
        price: Decimal = pydantic.Field(Decimal(1), gt=0)
        label: bytes = b""

    class Card(pydantic.BaseModel):
        number: pydantic.SecretStr

    class Open(pydantic.BaseModel, extra="allow"):
        pass

    class Skus(pydantic.RootModel[list[str]]):
        pass

    class Slot(NamedTuple):
        dock: int
        time: datetime

    class Sent(msgspec.Struct, tag="sent", rename="camel"):
        sent_at: datetime

    class Lost(msgspec.Struct, tag="lost"):
        pass

    @dataclass
    class Scan:
        time: datetime
        image: bytes

    class Parcels(pydantic.RootModel[list[Parcel]]):
        pass

    parcel = Parcel(trackingId="7", price="9.90", label=b"fragile")
    return {
        "scalars": (tuple[Color, UUID, datetime], (Color.RED, UUID(int=1), NOON)),
        "model": (Parcel, parcel),
        "nested": (dict[int, list[Parcel | None]], {1: [parcel, None]}),
        "secret": (Card, Card(number="4242")),
        "extras": (Open, Open(note="ring", floors=[1])),
        "root model": (Skus, Skus(["chair"])),
        "named tuple": (Slot, Slot(4, NOON)),
        "tagged union": (Sent | Lost, Sent(NOON)),
        "dataclass": (Scan, Scan(NOON, b"\xff")),
        "reserved key": (dict[str, datetime], {"$ref": NOON}),
        "aliases in a root model": (Parcels, Parcels([parcel])),
        "aliases in a mapping": (OrderedDict[str, Parcel], OrderedDict(first=parcel)),
        **{type(value).__name__: (type(value), value) for value in define_custom_inputs()},
    }


def define_custom_inputs():
    """Return values of new classes whose input differs from their fields."""

    class Patch(msgspec.Struct):
        time: datetime
        note: str | msgspec.UnsetType | None = msgspec.UNSET

    class Nested(pydantic.BaseModel):
        city: str = pydantic.Field("", validation_alias=pydantic.AliasPath("address", "city"))

    class Encoded(pydantic.BaseModel):
        image: pydantic.Base64Bytes
        note: pydantic.Base64Str | None

    class Embedded(pydantic.BaseModel):
        sizes: pydantic.Json[list[int]]
        rest: pydantic.Json

    class Mixed(pydantic.BaseModel):
        label: bytes | int

    @pydantic.dataclasses.dataclass(config={"val_json_bytes": "hex"})
    class Digest:
        content: bytes

    class Normalized(pydantic.BaseModel):
        sku: Annotated[str, pydantic.AfterValidator(str.upper)]

    return [
        Patch(NOON),
        Nested(address={"city": "Lyon"}),
        Encoded(image=b"Y2hhaXJzMTI=", note="cmluZw=="),
        Embedded(sizes="[1]", rest='{"a": 1}'),
        Mixed(label=b"fragile"),
        Digest(b"\xff"),
        Normalized(sku="chair"),
    ]


def declare(annotation, *, is_remote):
    sagas = Sagas(Coordinator("memory:", cluster="shop"))

    async def echo(value: annotation, unused: int = 0) -> annotation: ...

    return get_definition(sagas.remote("stock")(echo) if is_remote else sagas.saga(echo))


def send(remote, value):
    return InputArguments(remote.export_arguments(remote.arguments_codec.encode((value,), {})[0]))


@pytest.mark.parametrize("name", define_values())
def test_value_crosses_as_an_argument_and_as_a_result(name):
    own_type, own_value = define_values()[name]
    other_type, other_value = define_values()[name]
    remote = declare(own_type, is_remote=True)
    called = declare(other_type, is_remote=False)
    sent = send(remote, own_value)
    assert list(stored.parse(sent)) == ["value"]
    assert called.arguments_codec.decode(sent) == ([other_value, 0], {})
    result = remote.import_result("child", called.result_codec.encode(other_value))
    assert remote.result_codec.decode(result) == own_value


def receive(annotation, other_annotation, value):
    remote = declare(annotation, is_remote=True)
    recorded = declare(other_annotation, is_remote=False).result_codec.encode(value)
    return remote.result_codec.decode(remote.import_result("child", recorded))


def test_union_keeps_aliased_fields_if_the_services_name_its_classes_differently():
    class Lost(pydantic.BaseModel):
        kind: Literal["lost"]

    fields = {"kind": (Literal["sent"], ...), "code": (str, pydantic.Field("", alias="Code"))}
    own, other = (pydantic.create_model(name, **fields) for name in ("Sent", "Shipped"))
    assert receive(Lost | own, Lost | other, other(kind="sent", Code="7")).code == "7"


def test_missing_field_of_a_named_tuple_does_not_shift_the_others():
    class Own(NamedTuple):
        time: datetime
        floor: int = 0
        dock: int = 0

    with pytest.raises(ConfigurationError, match="`floor` is missing"):
        receive(Own, *define_values()["named tuple"])


def test_text_that_resembles_a_secret_is_sent_as_plain_json():
    remote = declare(tuple[str, datetime], is_remote=True)
    assert not stored.is_exact(send(remote, ("$secret", NOON)))


def test_refusal_gets_the_callers_default_factories_and_properties():
    @dataclass
    class OutOfStock(Exception):
        sku: str
        alternatives: list[str] = field(default_factory=list)

        @property
        def code(self):
            return self.sku.upper()

    raised = type("OutOfStock", (Exception,), {})()
    vars(raised).update(sku="chair", code="CHAIR")
    recorded = DeclaredErrorCodec([type(raised)], "reserve").encode(raised)
    assert DeclaredErrorCodec([OutOfStock], "reserve").find_refusal(recorded) == OutOfStock("chair")


def test_secret_stays_masked_in_the_childs_arguments():
    annotation, card = define_values()["secret"]
    assert "4242" not in stored.to_text(send(declare(annotation, is_remote=True), card))


def test_result_passes_the_callers_validators():
    annotation, parcel = define_values()["model"]
    free = parcel.model_copy(update={"price": Decimal(0)})
    recorded = declare(annotation, is_remote=False).result_codec.encode(free)
    with pytest.raises(ConfigurationError, match="greater than 0"):
        declare(annotation, is_remote=True).import_result("child", recorded)


def test_bytes_that_a_model_cannot_read_are_rejected_at_the_call():
    annotation, _ = define_values()["model"]
    with pytest.raises(TransactionError, match="val_json_bytes"):
        declare(annotation, is_remote=True).arguments_codec.encode((annotation(label=b"\xff"),), {})
