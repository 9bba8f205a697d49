"""Classify the outcome that an operation's caller saw."""

from __future__ import annotations

import asyncio
from typing import Any

import psycopg
import pymysql
from sqlalchemy.exc import SQLAlchemyError

from syncpoint import (
    AlreadyDecided,
    ConfigurationError,
    HeuristicOutcome,
    LogUnavailable,
    OutcomeUnknown,
    ProtocolError,
    TransactionAborted,
    TransactionError,
)
from syncpoint.postgres import DatabaseUnavailable
from tests.faults.torture.operations import Operation, Unwanted
from tests.faults.torture.plain_transactions import CommitUnanswered

_DEFINITE = (
    Unwanted,
    TransactionAborted,
    LogUnavailable,
    DatabaseUnavailable,
    psycopg.Error,
    pymysql.MySQLError,
    SQLAlchemyError,
)
_NEVER = (ConfigurationError, HeuristicOutcome, ProtocolError)


def outcome_fields(
    operation: Operation, returned: str | None, error: BaseException | None
) -> dict[str, Any]:
    """Return the fields of the history's outcome line for a call's result or exception."""
    fields: dict[str, Any] = {"op": operation.op}
    if error is None:
        if returned == operation.op:
            return fields | {"outcome": "committed"}
        return fields | {"outcome": "repeat", "first": returned}
    fields["error"] = f"{type(error).__name__}: {error}"
    fields["transaction"] = getattr(error, "transaction_id", None)
    if isinstance(error, asyncio.CancelledError):
        # The exception's note gives the outcome. Without a note, no transaction was started.
        _, name, outcome = str(getattr(error, "__notes__", ["- - aborted"])[-1]).split()
        return fields | {"outcome": outcome, "transaction": name.strip("-:") or None}
    return fields | {"outcome": _outcome(error)}


def is_surprise(error: BaseException) -> bool:
    """Return True if no caller should ever see this exception."""
    return _outcome(error) == "surprise"


def _outcome(error: BaseException) -> str:
    if isinstance(error, OutcomeUnknown | CommitUnanswered):
        return "unknown"
    if isinstance(error, AlreadyDecided):
        return "repeat"
    if isinstance(error, _NEVER):
        return "surprise"
    return "aborted" if isinstance(error, (*_DEFINITE, TransactionError)) else "surprise"
