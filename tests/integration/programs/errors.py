"""Classify the exceptions of a program: planned, a clear refusal by Syncpoint, or puzzling."""

from __future__ import annotations

import re

import httpx
from sqlalchemy.exc import PendingRollbackError

from syncpoint import TransactionError

CONSEQUENCES = re.compile(
    "InFailedSql|PendingRollbackError|TransactionManagementError|current transaction is aborted",
    re.IGNORECASE,
)
"""The errors with which a plain transaction, too, responds to work after a failed statement."""

_VARIABLE_PARTS = re.compile(r"\b(0x\w+|[0-9a-f-]{16,}|[\w.<>]*\d+[\w.]*)")


class Planned(Exception):
    """The application's own exception."""


def list_leaves(error):
    """Return the exceptions in a group, or else the exception itself."""
    if isinstance(error, BaseExceptionGroup):
        return [leaf for each in error.exceptions for leaf in list_leaves(each)]
    return [error]


def is_planned(error):
    """Return True for a failure that the program asked for, or for Syncpoint's report of one."""
    if isinstance(error, Planned | httpx.HTTPStatusError):
        return True
    return "planned" in str(error).lower()


def is_refusal(error):
    # In an ended block, Syncpoint keeps SQLAlchemy's exception and gives it its own message.
    return isinstance(error, TransactionError) or "move the block into the function" in str(error)


def reports_lost_changes(error):
    return is_refusal(error) and "a retry would commit without them" in str(error)


def is_consequence(error):
    return CONSEQUENCES.search(f"{type(error).__name__}: {error}") is not None


def reports_failed_flush(error):
    """Return True if SQLAlchemy has refused to use a session whose flush had failed."""
    is_in_block = "rolled back due to an exception" in str(error)
    return is_in_block or isinstance(error, PendingRollbackError)


def reports_failed_transaction(error):
    """Return True if PostgreSQL has rejected a statement because an earlier one had failed."""
    return "current transaction is aborted" in str(error)


def summarize(error):
    """Return the type and the start of the message, without the parts that vary between runs."""
    message = str(error).partition("\n")[0]
    message = re.sub(r"(?<=')b(?=')|\bb\b", "a", _VARIABLE_PARTS.sub("_", message))
    return f"{type(error).__name__}: {message[:110]}"
