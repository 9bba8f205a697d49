"""The message of a dead letter is found in each kind of stored traceback."""

from __future__ import annotations

import json

import pydantic
import pytest
from aiokafka.structs import ConsumerRecord

from syncpoint import IdempotencyKeyConflict, TransactionAborted
from syncpoint.participants.kafka.consumer.error_messages import extract_message, identify_error
from syncpoint.participants.kafka.consumer.failures import name_failure
from syncpoint.participants.kafka.consumer.masking import RecordMasker

RECORD = ConsumerRecord("orders", 0, 0, 0, 0, None, None, None, 0, 0, ())
OWN_NOTES = (
    "Group my group cannot deserialize the value at offset 7 of topic orders, partition 0. To skip",
    "transaction 01943f5e-7c1a-7000-8000-0123456789ab: aborted",
)


class Order(pydantic.BaseModel):
    total: int


def throw(error, cause=None, notes=(), depth=0):
    """Return `error` with a traceback."""

    def descend(level):
        if level == 0:
            raise error from cause
        if level % 2:  # equal consecutive frames would be collapsed
            return descend(level - 1)
        return descend(level - 1)

    for note in notes:
        error.add_note(note)
    with pytest.raises(type(error)):
        descend(depth)
    return error


def store_and_extract(error):
    for note in OWN_NOTES:
        error.add_note(note)
    return extract_message(name_failure(error), RecordMasker(RECORD).format_traceback(error))


def chain(length, depth):
    error = None
    for number in range(length):
        error = throw(ValueError(f"number {number}"), error, depth=depth)
    return error


@pytest.mark.parametrize(
    ("error", "message"),
    [
        (throw(KeyError("vat")), "'vat'"),
        (KeyError("never raised"), "'never raised'"),
        (throw(ValueError()), ""),
        (throw(ValueError("a\n\nValueError: b\n  c")), "a\n\nValueError: b\n  c"),
        (throw(ValueError("a"), notes=["in line 3"]), "a\nin line 3"),
        (throw(json.JSONDecodeError("bad", "", 0)), "bad: line 1 column 1 (char 0)"),
        (throw(ValueError("outer"), throw(KeyError("inner"))), "outer"),
        (throw(TransactionAborted("rollback-only"), throw(KeyError("caught"))), "'caught'"),
        (throw(IdempotencyKeyConflict("reused")), "reused"),  # its stored name differs
        (throw(SyntaxError("bad", ("rules.py", 1, 2, "x y"))), "bad"),
        (
            throw(ValueError("after a group"), ExceptionGroup("g", [ValueError("a")])),
            "after a group",
        ),
        (chain(2, depth=0), "number 1"),
        (chain(12, depth=60), "number 11"),
    ],
)
def test_message_is_that_of_the_named_exception(error, message):
    assert store_and_extract(error) == message


def test_exception_group_lists_its_exceptions():
    inner = ExceptionGroup("inner", [throw(KeyError("vat"), throw(OSError("cause")))])
    error = throw(ExceptionGroup("tasks", [throw(ValueError("a\nb")), throw(inner)]))
    assert store_and_extract(error).split("\n") == [
        "tasks (2 sub-exceptions)",
        "ValueError: a",
        "b",
        "ExceptionGroup: inner (1 sub-exception)",
        "KeyError: 'vat'",
    ]


def test_pydantic_message_keeps_its_lines():
    with pytest.raises(pydantic.ValidationError) as raised:
        Order.model_validate({"total": "many"})
    assert store_and_extract(raised.value) == str(raised.value)


def test_truncated_message_keeps_both_ends():
    message = store_and_extract(throw(ValueError(f"start {'x' * 9000} end"), depth=60))
    assert message.startswith("start x") and message.endswith("x end") and "[...]" in message


def test_sqlstate_is_not_part_of_the_class():
    traceback = "psycopg.errors.UniqueViolation: duplicate\nDETAIL:  Key exists.\n"
    message = extract_message("UniqueViolation (SQLSTATE 23505)", traceback)
    assert message == "duplicate\nDETAIL:  Key exists."


def test_errors_are_equal_despite_offsets_but_not_despite_ids():
    first = identify_error("KeyError", "order 1\nat offset 7, partition=0")
    assert first == identify_error("KeyError", "order 1\nat offset 1234, partition=2")
    assert first != identify_error("KeyError", "order 2\nat offset 7, partition=0")
    assert first != identify_error("ValueError", "order 1\nat offset 7, partition=0")
