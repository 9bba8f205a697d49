"""Save a round trip by sending a branch's BEGIN and first statement in one libpq pipeline.

The pipeline has a single Sync, at its end, so the server skips the statement if BEGIN fails. A
Flush follows BEGIN, so that its response tells a slow statement from a dead session.

psycopg sends the statement and reads its result as usual. It does not know of the Sync, and would
mistake it for the response to a second command. Only statements for which psycopg sends exactly one
command can therefore be included: see `is_pipelinable` and `StatementCache.admits_to_pipeline`.

COPY, scripts, `executemany`, savepoints and the execution that prepares a statement wait for BEGIN
first, as does a statement that may evict a prepared one.
"""

from __future__ import annotations

import sys
from collections.abc import Iterable
from datetime import date, time, timedelta
from decimal import Decimal
from enum import Enum
from functools import lru_cache
from itertools import chain
from typing import Any
from uuid import UUID

import msgspec
import psycopg
from psycopg import BaseConnection
from psycopg.abc import PQGen
from psycopg.pq import ConnStatus, ExecStatus, Format, TransactionStatus
from psycopg.pq.abc import PGconn
from psycopg.types.json import Json, Jsonb

from ...sql_scanner import find_command
from . import psycopg_compat
from .channel import READ, WRITE

MAX_PIPELINED_LENGTH = 16_384
"""Limit for a statement with its values. A longer one may fill the socket's buffer. psycopg might
then read BEGIN's result as its own, and the statement would be repeated on a new session.
"""
_SHORT_TYPES = (int, float, type(None), Decimal, UUID, date, time, timedelta, Enum)
_SHORT_LENGTH = 32
_MAX_DEPTH = 16
_CLIENT_CURSORS = (psycopg.ClientCursor, psycopg.AsyncClientCursor)
_BEGIN_TAGS = {b"BEG": b"BEGIN", b"SET": b"SET", b"SEL": b"SELECT 1", b"END": b"COMMIT"}
"""The tag that confirms each command of a BEGIN, by the command's first three letters."""
# Not COPY, nor the commands after which psycopg deallocates its prepared statements.
_ORDINARY_COMMANDS = frozenset(
    ("select", "insert", "update", "delete", "merge", "with", "values", "table", "call", "lock",
     "set", "show")
)  # fmt: skip


class BeginUnconfirmed(Exception):
    """BEGIN failed or the session is dead. Nothing that was sent on the session can commit."""


@lru_cache(maxsize=256)  # its texts are limited to `MAX_PIPELINED_LENGTH`
def is_pipelinable(text: str) -> bool:
    """Return True if the text is certainly one ordinary statement."""
    is_single = ";" not in text.rstrip("; \t\r\n")
    return is_single and find_command(text, "postgresql") in _ORDINARY_COMMANDS


def subtract_length(limit: int, values: Iterable[object], depth: int = 0) -> int:
    """Return `limit` less the values' approximate length; negative if that is larger or unknown."""
    for value in values:
        limit -= _SHORT_LENGTH
        if limit < 0 or depth > _MAX_DEPTH:
            return -1
        if isinstance(value, _SHORT_TYPES):
            continue
        if isinstance(value, (str, bytes, bytearray)):
            limit -= len(value)
        elif isinstance(value, memoryview):
            limit -= value.nbytes
        elif isinstance(value, (list, tuple)):
            limit = subtract_length(limit, value, depth + 1)
        elif isinstance(value, dict):
            limit = subtract_length(limit, chain(value, value.values()), depth + 1)
        elif isinstance(value, (Json, Jsonb)):
            limit = subtract_length(limit, (value.obj,), depth + 1)
        else:
            return -1
    return limit


class UserStatement(msgspec.Struct, eq=False):
    """A call of `Cursor.execute` that is the first exchange of its branch.

    Attributes:
        exchange: The call's exchange, which has not started.
        arguments: A copy of the exchange's arguments.
        raw: The session's own connection, with which the cursor's shares its prepared statements.
        threshold: The `prepare_threshold` of `raw`.
        joins_pipeline: False if the statement must be sent after BEGIN's response.
    """

    exchange: PQGen[None]
    arguments: dict[str, Any]
    raw: BaseConnection[Any]
    threshold: int | None
    joins_pipeline: bool

    def send(self) -> bool:
        """Advance the exchange until it waits; return False if libpq did not accept the command."""
        cursor = self.arguments["self"]
        connection = self.raw
        threshold = self.threshold
        result_format = cursor.format
        cursor_class: Any = type(cursor)
        try:
            if threshold is not None:  # use a prepared statement, but do not create one
                connection.prepare_threshold = sys.maxsize
            if isinstance(cursor, _CLIENT_CURSORS):
                cursor.__class__ = psycopg_compat.extended_cursor_class(cursor_class)
            elif result_format == Format.TEXT:
                cursor.format = psycopg_compat.EXTENDED_TEXT
            next(self.exchange)
        except psycopg.OperationalError:
            return False
        finally:
            connection.prepare_threshold = threshold
            cursor.format = result_format
            cursor.__class__ = cursor_class
        return True

    def restart(self) -> PQGen[Any]:
        """Return an exchange for the call that has not started."""
        if not self.joins_pipeline:
            return self.exchange
        self.exchange.close()
        return psycopg_compat.recreate_exchange(self.exchange, self.arguments)


class FirstExchange(msgspec.Struct, eq=False):
    """One attempt to begin a branch.

    Attributes:
        has_begun: The server has confirmed BEGIN.
    """

    _pgconn: PGconn
    has_begun: bool = False

    def run(self, begin: list[bytes], statement: UserStatement | None) -> PQGen[None]:
        """Send the commands `begin` and the `statement`, and read all results.

        Raises:
            BeginUnconfirmed: The session must be discarded.
            psycopg.Error: The statement failed.
        """
        pgconn = self._pgconn
        errors: list[Exception] = []
        sent = None
        try:
            pgconn.enter_pipeline_mode()
            for command in begin:
                pgconn.send_query_params(command, None)
            pgconn.send_flush_request()
            try:
                if statement is not None and statement.joins_pipeline and statement.send():
                    sent = statement.exchange
            except StopIteration:  # while it sent a large value, it read BEGIN's result as its own
                raise BeginUnconfirmed from None
            except Exception as error:  # such as a value that cannot be adapted
                errors.append(error)
            pgconn.pipeline_sync()
            while pgconn.flush():
                yield READ | WRITE
                pgconn.consume_input()
            for command in begin:
                while pgconn.is_busy():
                    yield READ
                    pgconn.consume_input()
                result = pgconn.get_result()
                if result is None or result.command_status != _BEGIN_TAGS[command[:3]]:
                    raise BeginUnconfirmed
                pgconn.get_result()  # the None that ends each command's results
        except psycopg.OperationalError as error:
            raise BeginUnconfirmed from error
        self.has_begun = True
        yield from self._finish(sent, errors)
        if errors:
            try:
                raise errors[0]
            finally:
                errors.clear()  # the traceback refers to this frame
        if statement is not None and sent is None:
            yield from statement.restart()

    def _finish(self, statement: PQGen[None] | None, errors: list[Exception]) -> PQGen[None]:
        """Let the statement read its result, then leave pipeline mode. Add to `errors`."""
        pgconn = self._pgconn
        if statement is not None:
            try:
                ready: Any = (yield READ) if pgconn.is_busy() else READ
                while True:
                    ready = yield statement.send(ready)
            except StopIteration:
                pass
            except Exception as error:
                errors.append(error)
        try:
            while pgconn.status == ConnStatus.OK and (
                pgconn.transaction_status == TransactionStatus.ACTIVE
            ):
                while pgconn.is_busy():
                    yield READ
                    pgconn.consume_input()
                result = pgconn.get_result()
                if result is not None and result.status == ExecStatus.PIPELINE_SYNC:
                    pgconn.exit_pipeline_mode()
        except psycopg.OperationalError as error:
            errors.append(error)
