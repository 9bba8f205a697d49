"""`ImportString`, `Raw`, flags, secrets behind validators, and repeats with other fields set."""

from __future__ import annotations

import collections
import enum
import inspect
import json
import math
from typing import Annotated, Any
from uuid import uuid4

import msgspec
import pydantic
import pytest
from pydantic import BaseModel, BeforeValidator, ImportString, SecretStr, WrapValidator

from syncpoint import Coordinator, IdempotencyKeyConflict, Sagas, TransactionError
from syncpoint.coordinator.passwords import VALUE_MASK, mask_by_schema
from syncpoint.coordinator.values.stored import differs_beyond_digest
from syncpoint.saga.serialization import values
from syncpoint.saga.serialization.event_values import EventType, encode_event, explain_invalid_event
from syncpoint.saga.serialization.values import (
    ArgumentsCodec,
    RecordedByNewerCode,
    RecordedValueCodec,
)
from syncpoint.testing import FAST_SETTINGS
from tests.support.virtual_time import virtual_clock

pytestmark = virtual_clock


class Patch(BaseModel):
    name: str | None = None


REPEATS = [([Patch()], [Patch(name=None)]), ([Patch(name=None)], [Patch()])]


@pytest.mark.parametrize(("first", "other"), REPEATS)
async def test_saga_id_with_other_fields_set_is_rejected(first, other):
    coordinator = Coordinator(f"memory:{uuid4().hex}", cluster="shop", settings=FAST_SETTINGS)

    @Sagas(coordinator).saga
    async def update(patches: list[Patch]) -> None:
        pass

    async with coordinator:
        for _ in range(2):
            await update.with_id("s")(first)
        with pytest.raises(TransactionError, match="already exists"):
            await update.with_id("s")(other)


@pytest.mark.parametrize(("first", "other"), REPEATS)
async def test_idempotency_key_with_other_fields_set_is_rejected(first, other):
    coordinator = Coordinator(f"memory:{uuid4().hex}", cluster="shop", settings=FAST_SETTINGS)

    @coordinator.transactional(idempotency_key=lambda patches: "k", record_result=True)
    async def update(patches: list[Patch]) -> str:
        return uuid4().hex

    async with coordinator:
        assert await update(first) == await update(first)
        with pytest.raises(IdempotencyKeyConflict, match="patches differs"):
            await update(other)


def test_fields_set_ignores_plain_json_and_added_fields():
    class Wider(Patch):
        age: int = 0

    data = RecordedValueCodec(Patch, "v").encode(Patch())
    assert not differs_beyond_digest(b'{"name":null}', data)
    assert not differs_beyond_digest(RecordedValueCodec(Wider, "v").encode(Wider()), data)


class Job(BaseModel):
    target: ImportString
    hooks: list[ImportString[Any]] = []
    other: Any = None


@pytest.mark.parametrize("target", [math, math.cos, json.dumps, collections.Counter, Patch])
def test_import_string_round_trips(target):
    job, codec = Job(target=target, hooks=["json.loads"]), RecordedValueCodec(Job, "v")
    assert codec.decode(codec.encode(job)) == job
    parameters = ArgumentsCodec(inspect.signature(lambda job: None), "f()", {"job": Job})
    assert parameters.decode(parameters.encode((job,), {})[0]) == ([job], {})


def test_import_needs_an_import_string_field():
    codec = RecordedValueCodec(Job, "v")
    with pytest.raises(TransactionError, match=r"\$\.other"):
        codec.encode(Job(target=math, other=json.dumps))
    with pytest.raises(TransactionError, match="only for an ImportString"):
        codec.decode(b'v2:{"target":1,"other":{"$type":"$import","$value":"math"}}')
    with pytest.raises(RecordedByNewerCode, match="cannot import math:later"):
        codec.decode(b'v2:{"target":{"$type":"$import","$value":"math:later"}}')


def test_raw_under_any_round_trips():
    value, codec = {"body": msgspec.Raw(b'{"a": 1.50}')}, RecordedValueCodec(dict[str, Any], "v")
    assert codec.decode(codec.encode(value)) == value
    received = EventType(dict[str, dict[str, float]], "e").read(encode_event("e", value))
    assert received.value == {"body": {"a": 1.5}}


class Access(enum.IntFlag):
    READ = 1
    WRITE = 2


class Grant(BaseModel):
    access: Access


def test_combined_flag_is_accepted_as_an_event():
    both, expected = Access.READ | Access.WRITE, EventType(Access, "e")
    assert explain_invalid_event(expected.schema, encode_event("e", both)) == ""
    assert expected.read(encode_event("e", both)).value is both
    assert values.explain_schema_violation(values.encode_schema(Grant), b'{"access": 3}') == ""
    assert "Expected `int`" in values.explain_schema_violation(expected.schema, b'"read"')


class Login(BaseModel):
    user: str
    before: Annotated[SecretStr, BeforeValidator(str)]
    wrapped: Annotated[SecretStr, WrapValidator(lambda value, handler: handler(value))]
    plain: SecretStr

    @pydantic.model_validator(mode="before")
    @classmethod
    def accept(cls, data):
        return data


class Logins(BaseModel):
    logins: Annotated[list[Login], BeforeValidator(list)]


def test_secret_behind_a_validator_is_masked():
    names = ("before", "wrapped", "plain")
    sent = {"logins": [{"user": "ann", **dict.fromkeys(names, "hunter2")}]}
    masked = {"logins": [{"user": "ann", **dict.fromkeys(names, VALUE_MASK)}]}
    assert mask_by_schema(sent, values.encode_schema(Logins)) == masked
    assert (
        values.explain_schema_violation(values.encode_schema(Logins), b'{"logins": "anything"}')
        == ""
    )
