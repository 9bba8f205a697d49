"""Which errors of a handler use an attempt of its record."""

from __future__ import annotations

import psycopg
import pymysql
import pytest
import sqlalchemy.exc
from aiokafka.errors import KafkaConnectionError

from syncpoint import ConfigurationError, IdempotencyKeyConflict, LogUnavailable, TransactionAborted
from syncpoint.participants.kafka.consumer.failures import is_outage, is_record_failure
from syncpoint.participants.postgres.twophase import unprepared


def caused(error, cause):
    error.__cause__ = cause
    return error


@pytest.mark.parametrize(
    ("error", "counts"),
    [
        (ValueError(), True),
        (IdempotencyKeyConflict("used"), True),
        (psycopg.errors.ProgramLimitExceeded(), True),
        (psycopg.errors.ObjectNotInPrerequisiteState(), True),
        (sqlalchemy.exc.OperationalError("", (), psycopg.errors.ProgramLimitExceeded()), True),
        (pymysql.OperationalError(3819, "Check constraint 'positive' is violated."), True),
        (pymysql.OperationalError(1205, "Lock wait timeout exceeded"), False),
        (psycopg.OperationalError("password authentication failed"), False),
        (psycopg.errors.QueryCanceled(), False),
        (sqlalchemy.exc.TimeoutError(), False),
        (KafkaConnectionError(), False),
        (ConfigurationError(), False),
        (caused(RuntimeError(), LogUnavailable()), False),
        (caused(ConnectionRefusedError(), psycopg.errors.UniqueViolation()), False),
    ],
    ids=repr,
)
def test_only_errors_of_the_record_use_an_attempt(error, counts):
    assert (is_record_failure(error) and not is_outage(error)) == counts


def test_refusal_to_prepare_is_no_failure_of_the_record():
    refusal = unprepared.report("shop", "ledger has written too", "move the log")
    assert not is_record_failure(TransactionAborted(refusal))
    assert is_record_failure(TransactionAborted(f"shop: invalid value {refusal}"))
