"""The message and the place of an error are found in each kind of stored traceback."""

from __future__ import annotations

import json

import pydantic
import pytest
from aiokafka.structs import ConsumerRecord

from syncpoint import IdempotencyKeyConflict, TransactionAborted
from syncpoint.participants.kafka.consumer.error_messages import (
    extract_message,
    identify_error,
    locate_error,
)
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


def require(number):
    raise ValueError(f"order {number} is incomplete")


def check_customer(number):
    require(number)


def check_address(number):
    require(number)


def parse(number):
    json.loads(f"{' ' * number}x")


def wrap(check, number):
    try:
        check(number)
    except ValueError as error:
        raise RuntimeError("failed") from error


def gather(check, number):
    errors = [catch(check, number)]
    raise ExceptionGroup("outer", [ExceptionGroup("inner", errors)])


def catch(function, *arguments):
    with pytest.raises((ValueError, RuntimeError, ExceptionGroup)) as raised:
        function(*arguments)
    return raised.value


@pytest.mark.parametrize("call", [lambda check, number: check(number), wrap, gather])
def test_errors_are_equal_by_their_place_whatever_their_message(call):
    def identify(check, number):
        error = catch(call, check, number)
        name = name_failure(error)
        traceback = RecordMasker(RECORD).format_traceback(error)
        place = locate_error(name, traceback)
        assert f"{check.__name__}() at test_error_messages.py:" in place
        return identify_error(name, place, extract_message(name, traceback))

    checks = check_customer, check_address, parse
    digests = [{identify(check, number) for number in range(3)} for check in checks]
    assert [len(each) for each in digests] == [1, 1, 1]
    assert len(set.union(*digests)) == 3


def test_place_of_an_installed_application_is_not_in_a_library():
    packages = "/srv/41/lib/python3.12/site-packages"
    traceback = f"""Traceback (most recent call last):
  File "{packages}/shop/billing.py", line 7, in bill
  File "/usr/lib/python3.12/contextlib.py", line 81, in inner
  File "{packages}/httpx/_models.py", line 829, in raise_for_status
httpx.HTTPStatusError: the server said
  File "/remote.py", line 1, in remote
"""
    assert locate_error("HTTPStatusError", traceback) == "in bill() at billing.py:7"


def test_errors_without_a_place_are_equal_despite_their_numbers():
    first = identify_error("KeyError", "", "order E-1 has no customer")
    assert first == identify_error("KeyError", "", "order E-30 has no customer")
    assert first != identify_error("KeyError", "", "order E-1 has no address")
    assert first != identify_error("ValueError", "", "order E-1 has no customer")
