"""A consumer tells a database outage from a handler's mistake, with every driver."""

from __future__ import annotations

import asyncpg
import psycopg
import pymysql
import pytest
import sqlalchemy.exc

from syncpoint import ConfigurationError
from syncpoint.participants.kafka.consumer.failures import should_retry


@pytest.mark.parametrize(
    ("error", "expected"),
    [
        (psycopg.OperationalError("server closed the connection unexpectedly"), True),
        (asyncpg.ConnectionDoesNotExistError("closed in the middle of operation"), True),
        (asyncpg.InterfaceError("connection is closed"), True),
        (pymysql.OperationalError(2013, "Lost connection"), True),
        (sqlalchemy.exc.OperationalError("", (), psycopg.errors.AdminShutdown()), True),
        (psycopg.OperationalError("password authentication failed"), False),
        (psycopg.OperationalError("SSL error: certificate verify failed"), False),
        (psycopg.OperationalError('role "app" is not permitted to log in'), False),
        (pymysql.OperationalError(2003, "Can't connect: certificate verify failed"), False),
        (ExceptionGroup("tasks", [psycopg.errors.AdminShutdown()]), True),
        (psycopg.errors.QueryCanceled(), False),
        (psycopg.errors.UniqueViolation(), False),
        (pymysql.OperationalError(1054, "Unknown column"), False),
        (ConnectionError(), False),
    ],
)
def test_database_outage_is_recognized(error, expected):
    assert should_retry(error) is expected


@pytest.mark.parametrize("link", ["__cause__", "__context__"])
@pytest.mark.parametrize(
    ("error_class", "expected"),
    [
        (psycopg.InterfaceError, True),
        (sqlalchemy.exc.PendingRollbackError, True),
        (ConnectionError, False),
        (ConfigurationError, False),
        (psycopg.errors.UniqueViolation, False),
    ],
)
def test_only_a_library_wraps_an_outage(error_class, link, expected):
    error = error_class("failed")
    setattr(error, link, psycopg.errors.AdminShutdown())
    assert should_retry(error) is expected
