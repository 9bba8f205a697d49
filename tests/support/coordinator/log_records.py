"""Reconstruct a transaction's history from captured log records alone."""

from __future__ import annotations

import logging
import re
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass, field
from typing import Any

import pytest

ID = re.compile(r"\btransaction ([0-9a-f]{8}-[0-9a-f]{4}-7[0-9a-f]{3}-[0-9a-f]{4}-[0-9a-f]{12})")


@dataclass
class TransactionSummary:
    """One transaction, as its log records describe it.

    `decided` lists each recorded verdict and whether this process wrote it. `heard` is the outcome
    and exception class that the caller saw.
    """

    took_part: set[str] = field(default_factory=set)
    votes: dict[str, str] = field(default_factory=dict)
    proposed: list[str] = field(default_factory=list)
    decided: list[tuple[str, bool | None]] = field(default_factory=list)
    ended: dict[str, str] = field(default_factory=dict)
    outcome: str | None = None
    heard: tuple[str, str | None] | None = None


class CapturedRecords(logging.Handler):
    """Captures all records of Syncpoint's loggers."""

    def __init__(self) -> None:
        super().__init__()
        self.all: list[logging.LogRecord] = []

    def emit(self, record: logging.LogRecord) -> None:
        self.all.append(record)

    def of(self, transaction: str) -> list[Any]:
        """Return the records whose `transaction` field matches, ignoring their text."""
        return [entry for entry in self.all if getattr(entry, "transaction", None) == transaction]

    def whats(self, transaction: str) -> list[str]:
        return [record.what for record in self.of(transaction)]

    def one(self, what: str, transaction: str | None = None) -> Any:
        """Return the only record of this event, and fail unless there is exactly one."""
        records = self.all if transaction is None else self.of(transaction)
        (record,) = [entry for entry in records if getattr(entry, "what", None) == what]
        return record

    def transactions(self) -> list[str]:
        """Return the transaction ids in order of first appearance."""
        ids = [getattr(entry, "transaction", None) for entry in self.all]
        return list(dict.fromkeys(entry for entry in ids if entry is not None))

    def summarize(self, transaction: str) -> TransactionSummary:
        """Summarize a transaction from the fields of its records."""
        summary = TransactionSummary()
        for record in self.of(transaction):
            match record.what:
                case "enlisted":
                    summary.took_part.add(record.participant)
                case "voted":
                    assert record.participant not in summary.votes, "told twice"
                    summary.votes[record.participant] = str(record.vote)
                case "proposed":
                    summary.proposed.append(str(record.verdict))
                case "decided":
                    summary.decided.append((str(record.verdict), record.ours))
                case "finished":
                    summary.ended[record.participant] = str(record.ending)
                case "ended":
                    summary.outcome = str(record.outcome)
                case "told":
                    assert summary.heard is None, "told twice"
                    summary.heard = (str(record.outcome), record.error)
        return summary

    def texts(self) -> str:
        """Return everything that a handler could see: messages, arguments, fields, tracebacks."""
        formatter = logging.Formatter()
        return "\n".join(f"{formatter.format(entry)} {vars(entry)!r}" for entry in self.all)


@contextmanager
def recording() -> Iterator[CapturedRecords]:
    """Capture records at DEBUG level.

    On exit, assert that each has an event name, and a `transaction` field that matches its text.
    """
    records, logger = CapturedRecords(), logging.getLogger("syncpoint")
    level = logger.level
    logger.addHandler(records)
    logger.setLevel(logging.DEBUG)
    try:
        yield records
    finally:
        logger.setLevel(level)
        logger.removeHandler(records)
    for record in records.all:
        assert getattr(record, "what", None), f"{record.name} said {record.getMessage()!r} alone"
        match = ID.search(record.getMessage())
        assert match is None or match[1] == getattr(record, "transaction", None), (
            record.getMessage()
        )


@pytest.fixture
def records() -> Iterator[CapturedRecords]:
    """The records that Syncpoint logs during the test."""
    with recording() as records:
        yield records
