"""A value keeps its meaning between two services that each define their own classes."""

from __future__ import annotations

from dataclasses import dataclass
from datetime import datetime
from decimal import Decimal
from enum import Enum
from typing import NamedTuple
from uuid import UUID
from zoneinfo import ZoneInfo

import msgspec
import pydantic
import pytest

from syncpoint import ConfigurationError, Coordinator, Sagas, TransactionError
from syncpoint.coordinator.values import stored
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
    }


def declare(annotation, *, is_remote):
    sagas = Sagas(Coordinator("memory:", cluster="shop"))

    async def echo(value: annotation, unused: int = 0) -> annotation: ...

    return sagas.remote("stock")(echo) if is_remote else sagas.saga(echo)


def send(remote, value):
    return InputArguments(remote.export_arguments(remote.parameters.encode((value,), {})[0]))


@pytest.mark.parametrize("name", define_values())
def test_value_crosses_as_an_argument_and_as_a_result(name):
    own_type, own_value = define_values()[name]
    other_type, other_value = define_values()[name]
    remote = declare(own_type, is_remote=True)
    called = declare(other_type, is_remote=False)
    sent = send(remote, own_value)
    assert list(stored.parse(sent)) == ["value"]
    assert called.parameters.decode(sent) == ([other_value, 0], {})
    result = remote.import_result("child", called.result.encode(other_value))
    assert remote.result.decode(result) == own_value


def test_secret_stays_masked_in_the_childs_arguments():
    annotation, card = define_values()["secret"]
    assert "4242" not in stored.to_text(send(declare(annotation, is_remote=True), card))


def test_result_passes_the_callers_validators():
    annotation, parcel = define_values()["model"]
    free = parcel.model_copy(update={"price": Decimal(0)})
    recorded = declare(annotation, is_remote=False).result.encode(free)
    with pytest.raises(ConfigurationError, match="greater than 0"):
        declare(annotation, is_remote=True).import_result("child", recorded)


def test_bytes_that_a_model_cannot_read_are_rejected_at_the_call():
    annotation, _ = define_values()["model"]
    with pytest.raises(TransactionError, match="val_json_bytes"):
        declare(annotation, is_remote=True).parameters.encode((annotation(label=b"\xff"),), {})
