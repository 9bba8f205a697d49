"""Every field of a stored struct is read back, and unused later fields take no bytes."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any

import msgspec
import pytest
from msgspec import inspect
from msgspec.structs import replace

from syncpoint.coordinator.model import RunId
from syncpoint.saga.core.model import (
    AttemptFailed,
    ChildLinked,
    JournalEntry,
    JournalEvent,
    OperationKind,
    StepFailure,
    StepId,
    StepPolicy,
    StepStarted,
    WriterToken,
)
from syncpoint.saga.journal import codec
from syncpoint.saga.journal.codec import SagaStartRecord, to_stored_start
from syncpoint.saga.journal.stored_events import to_stored_event

RUN = RunId("0199f3c2-7a10-7cc2-98a4-6c1c2f5d8a11")
STEP = StepId("charge:3f:0")
SCALARS: dict[type, tuple[object, ...]] = {
    inspect.BoolType: (False, True),
    inspect.BytesType: (b"", b"7"),
    inspect.IntType: (0, 7),
    inspect.NoneType: (None,),
    inspect.StrType: ("", "x"),
}


def examples(kind: inspect.Type) -> Iterator[Any]:
    """Yield values of a type. Those of a struct set one field at a time, also in nested structs."""
    match kind:
        case inspect.StructType(cls=cls, fields=fields):
            base = cls(**{each.name: next(examples(each.type)) for each in fields if each.required})
            yield base
            for field in fields:
                yield from (replace(base, **{field.name: value}) for value in examples(field.type))
        case inspect.UnionType(types=members):
            for member in members:
                yield from examples(member)
        case inspect.EnumType(cls=values) | inspect.LiteralType(values=values):
            yield from values
        case inspect.VarTupleType(item_type=item):
            yield from ((value,) for value in examples(item))
        case inspect.TupleType(item_types=items):
            yield from zip(*map(examples, items), strict=False)
        case inspect.DictType(value_type=item):
            yield from ({"name": value} for value in examples(item))
        case _:
            yield from SCALARS[type(kind)]


def test_each_field_of_each_event_is_read_back() -> None:
    for event in examples(inspect.type_info(JournalEvent)):
        entry = JournalEntry(WriterToken("ab" * 8), 1, (event,))
        written = codec.encode_entry(entry, run=RUN, number=0)
        assert codec.decode_entry(written, run=RUN, number=0).events == (event,)


def test_each_field_of_a_start_record_is_read_back() -> None:
    for body in examples(inspect.type_info(SagaStartRecord)):
        assert codec.decode_start(codec.encode_start(body, run=RUN), run=RUN) == body


def store(struct: Any) -> bytes:
    """Encode a start record, an event or a step's policy as the journal does."""
    if isinstance(struct, SagaStartRecord):
        return msgspec.msgpack.encode(to_stored_start(struct))
    if isinstance(struct, StepPolicy):
        started: Any = to_stored_event(StepStarted(STEP, "charge", b"", struct))
        return msgspec.msgpack.encode(started.kind)
    return msgspec.msgpack.encode(to_stored_event(struct))


FAILED = AttemptFailed(STEP, OperationKind.STEP, StepFailure("ValueError", "no such card"))
LINKED = ChildLinked(STEP, "shipping-1", RUN, "shipping")
START = SagaStartRecord(b"[42]", "3f" * 6)


@pytest.mark.parametrize(
    "struct", [StepPolicy(), FAILED, LINKED, START], ids=lambda struct: type(struct).__name__
)
def test_appended_field_is_stored_only_if_it_is_set(struct: msgspec.Struct) -> None:
    later = msgspec.defstruct("Later", [("owner", str, "")], bases=(type(struct),))
    unset = later(*msgspec.structs.astuple(struct))
    assert store(unset) == store(struct)
    with_owner = replace(unset, owner="ada")
    assert msgspec.msgpack.decode(store(with_owner), type=later) == with_owner


@pytest.mark.parametrize(
    ("struct", "length"),
    [
        (StepPolicy(), 8),
        (FAILED, 8),
        (LINKED, 7),
        (START, 8),
        (replace(START, optional_arguments=("note",)), 10),
        (replace(START, trace={"traceparent": "00"}), 10),
    ],
)
def test_unused_fields_are_omitted(struct: Any, length: int) -> None:
    assert len(msgspec.msgpack.decode(store(struct))) == length


@pytest.mark.parametrize(
    ("body", "stored"),
    [
        (START, "01032f01cb98c4045b34325dac336633663366336633663366c0a080c0c0c0"),
        (
            replace(START, ahead_ms=7),
            "012d8d72dc9bc4045b34325dac336633663366336633663366c0a080c0c0c0908007",
        ),
    ],
)
def test_start_record_of_0_7_0_is_read_and_written_unchanged(
    body: SagaStartRecord, stored: str
) -> None:
    assert codec.decode_start(bytes.fromhex(stored), run=RUN) == body
    assert codec.encode_start(body, run=RUN).hex() == stored
