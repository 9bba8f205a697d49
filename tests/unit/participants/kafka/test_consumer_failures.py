"""Which errors of a handler use an attempt of its record."""

from __future__ import annotations

import ssl
from contextlib import suppress
from types import SimpleNamespace
from urllib.error import URLError

import httpx
import psycopg
import pymysql
import pytest
import sqlalchemy.exc
from aiokafka.errors import KafkaConnectionError
from aiokafka.structs import ConsumerRecord
from confluent_kafka.schema_registry import SchemaRegistryClient
from confluent_kafka.schema_registry.avro import AvroDeserializer
from confluent_kafka.schema_registry.error import OAuthTokenError, SchemaRegistryError

from syncpoint import ConfigurationError, IdempotencyKeyConflict, LogUnavailable, TransactionAborted
from syncpoint.participants.kafka.consumer.failures import is_outage, is_record_failure
from syncpoint.participants.kafka.consumer.handlers import HandlerRunner
from syncpoint.participants.postgres.twophase import unprepared
from tests.support.servers.schema_registry import encode_order, schema_registry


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
        (SchemaRegistryError(401, 401, "Unauthorized"), False),
        (SchemaRegistryError(403, 40301, "Forbidden"), False),
        (SchemaRegistryError(404, 40403, "Schema not found"), True),
        (OAuthTokenError("Failed to retrieve token"), False),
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


async def is_skipped(deserialize, value):
    """Dispatch a record whose deserializer fails, and return whether the callback got it."""
    skipped = []
    group = SimpleNamespace(coordinator=None, name="billing", timeout=None)
    runner = HandlerRunner(
        group, {"value": deserialize}, lambda _, error: skipped.append(error), blocking=True
    )
    record = ConsumerRecord("orders", 0, 0, 0, 0, None, value, None, 0, len(value), ())
    with suppress(SchemaRegistryError, httpx.HTTPStatusError, URLError):
        await runner.dispatch(pytest.fail, record)
    return bool(skipped)


@pytest.mark.parametrize("client", ["confluent", "httpx"])
@pytest.mark.parametrize(
    ("status", "skips"), [(401, False), (403, False), (407, False), (500, False), (404, True)]
)
async def test_record_is_not_skipped_for_a_fault_of_the_registry(client, status, skips):
    def deserialize(value):
        if client == "httpx":
            return httpx.get(f"{url}/schemas/ids/1", trust_env=False).raise_for_status()
        with SchemaRegistryClient({"url": url, "max.retries": 0}) as registry:
            return AvroDeserializer(registry)(value)

    with schema_registry(failures=[status]) as url:
        assert await is_skipped(deserialize, encode_order("42")) == skips


async def test_record_is_not_skipped_for_an_expired_certificate():
    def deserialize(value):
        error = ssl.SSLCertVerificationError("certificate has expired")
        raise URLError(error) from error

    assert not await is_skipped(deserialize, b"")
