"""Track the statements that users run on a session, from one transaction to the next.

They decide whether the session's prepared statements are still valid, how thorough its reset must
be, and whether a branch's first statement can be sent with BEGIN.
"""

from __future__ import annotations

import re
from collections.abc import Mapping, ValuesView
from itertools import pairwise
from typing import Any

from psycopg import BaseConnection

from ...sql_scanner import cache_by_text, split_statements
from ..sql.unpreparable import prevents_prepare
from . import psycopg_compat
from .first_exchange import MAX_PIPELINED_LENGTH, is_pipelinable, subtract_length
from .statement_text import may_control_transaction, searchable_text

MAX_KNOWN_TEXTS = 200
MAX_SCANNED_ROWS = 100
"""For a larger `executemany`, the thorough reset is cheaper than a scan of its parameters."""
PREPARE_RETRY_INTERVAL = 1000
"""psycopg may drop a prepared statement unnoticed, so it gets another chance this often."""
_PREPARE = re.compile(r"prepare\b(?<!\wprepare)")
"""Searches large values, which is fast only if it begins with a literal and is case-sensitive."""
_PLAIN_VALUES = (tuple, list, ValuesView)


class StatementCache:
    """State of one session's prepared statements, and of the texts that may have created some.

    Attributes:
        is_shared: Managed connections use the session's psycopg statement cache. Otherwise they
            prepare nothing.
        needs_deallocation: The server has statements that psycopg has forgotten.
        needs_thorough_reset: The transaction may have run SQL's PREPARE.
        limits: The initial `prepare_threshold` and `prepared_max` of each managed connection. None
            for an enlisted connection, which keeps its own.
        has_changed_threshold: The last transaction has set `prepare_threshold`.
        was_resized: The last transaction has set `prepared_max`.
    """

    _migrations = 0
    """Number of schema changes that any session of the process has noticed."""

    def __init__(self) -> None:
        self.is_shared = False
        self.needs_deallocation = False
        self.needs_thorough_reset = True
        self.limits: tuple[int | None, int | None] | None = None
        self.has_changed_threshold = False
        self.was_resized = False
        self.first_counts: dict[int, int] = {}
        """Number of branches that began with a statement, by hash of text and parameter types."""
        self._known_texts: dict[int, bool] = {}
        """The result of `record`, by hash of a text that needs no thorough reset."""
        self._has_changed_search_path = False
        self._migrations_seen = StatementCache._migrations

    @classmethod
    def invalidate_all(cls) -> None:
        """Make every session prepare its statements again, after a schema change."""
        cls._migrations += 1

    def share_with(self, raw: BaseConnection[Any], managed: BaseConnection[Any]) -> None:
        """Give a managed connection the session's prepared statements, or disable preparing."""
        self.is_shared = psycopg_compat.is_verified
        if not self.is_shared:
            managed.prepare_threshold = None
            self.needs_thorough_reset = True
            return
        psycopg_compat.share_prepared_statements(raw, managed)
        if self.limits is not None:
            if self.has_changed_threshold:
                managed.prepare_threshold = self.limits[0]
                self.has_changed_threshold = False
            if self.was_resized:
                managed.prepared_max = self.limits[1]
                self.was_resized = False

    def admits_to_pipeline(
        self, raw: BaseConnection[Any], query: object, parameters: object, threshold: int | None
    ) -> bool:
        """Count a branch's first statement, and return True if it can be sent with BEGIN.

        psycopg cannot prepare a statement in that pipeline, so the execution that reaches
        `threshold`, the connection's `prepare_threshold`, is sent on its own.
        """
        if not self.is_shared or psycopg_compat.may_deallocate(raw):
            return False
        text = query if isinstance(query, str) else searchable_text(query)
        values = () if parameters is None else parameters
        if isinstance(values, dict):
            values = values.values()
        if len(text) > MAX_PIPELINED_LENGTH or not is_pipelinable(text):
            return False
        if not isinstance(values, _PLAIN_VALUES):
            return False
        if subtract_length(MAX_PIPELINED_LENGTH - len(text), values) < 0:
            return False
        signature: list[object] = [text]
        for value in values:
            # psycopg chooses smallint, integer or bigint by the value.
            signature.append(value.bit_length() // 16 if type(value) is int else type(value))
        if len(self.first_counts) >= MAX_KNOWN_TEXTS:
            self.first_counts.clear()
        key = hash(tuple(signature))
        count = self.first_counts.get(key, 0)
        self.first_counts[key] = count + 1
        return (
            threshold is None
            or count < threshold
            or (count - threshold) % PREPARE_RETRY_INTERVAL > 0
        )

    def record(self, query: object, parameters: object) -> bool:
        """Record a statement before it runs; return True if it may affect how its branch ends."""
        if parameters is not None:
            self._record_parameters(query, parameters)
        key = hash(query if isinstance(query, (str, bytes)) else repr(query))
        if (may_control := self._known_texts.get(key)) is not None:
            return may_control
        self.needs_thorough_reset = True
        text = searchable_text(query)
        may_control = may_control_transaction(text) or prevents_prepare(text)
        if not (_mentions_session_change(text) and self._record_change(text)):
            if len(self._known_texts) >= MAX_KNOWN_TEXTS:
                self._known_texts.clear()
            self._known_texts[key] = may_control
        return may_control

    def forget_texts(self) -> None:
        """Treat every text as new again: one that failed has not shown what it leaves behind."""
        self._known_texts.clear()

    def _record_parameters(self, query: object, parameters: object) -> None:
        if isinstance(parameters, psycopg_compat.ParameterBatch):
            rows = parameters.rows
            if isinstance(rows, tuple | list) and len(rows) <= MAX_SCANNED_ROWS:
                for row in rows:
                    self._record_parameters(query, row)
            else:  # an iterator must not be consumed
                self.needs_thorough_reset = True
        elif isinstance(parameters, (tuple, list)):
            for value in parameters:
                if isinstance(value, str) and _mentions_session_change(value):
                    self._record_change(searchable_text(query), value)
        elif isinstance(parameters, Mapping):
            self._record_parameters(query, tuple(parameters.values()))
        else:
            self.needs_thorough_reset = True

    def _record_change(self, text: str, parameter: str = "") -> bool:
        """Return True if the text may have an effect beyond its transaction."""
        lowered = f"{text} {parameter}".lower()
        sets_path = "search_path" in lowered and not _is_path_local(text)
        self._has_changed_search_path |= sets_path
        has_effect = sets_path or "prepare" in lowered
        self.needs_thorough_reset |= has_effect
        return has_effect

    def confirm_reset(self, raw: BaseConnection[Any]) -> None:
        """Note that the session was reset and found unchanged."""
        self.needs_thorough_reset = not self.is_shared
        if self._has_changed_search_path:  # the same text may have meant other tables
            self._has_changed_search_path = False
            self.forget(raw)

    def forget(self, raw: BaseConnection[Any]) -> None:
        """Discard the prepared statements, which may depend on objects that no longer exist."""
        self.first_counts.clear()
        if self.is_shared:
            self.needs_deallocation |= psycopg_compat.forget_prepared_statements(raw)

    def forget_if_outdated(self, raw: BaseConnection[Any]) -> None:
        """Discard the prepared statements if they predate a schema change.

        After DDL in a pipeline, psycopg may still have a DEALLOCATE ALL to send. It would follow
        the next transaction's first statement, and drop that statement if it was prepared.
        """
        if self._migrations_seen != StatementCache._migrations:
            self._migrations_seen = StatementCache._migrations
            self.forget(raw)
        elif self.is_shared and psycopg_compat.has_deferred_deallocation(raw):
            self.forget(raw)


def _mentions_session_change(text: str) -> bool:
    lowered = text.lower()
    return "search_path" in lowered or ("prepare" in lowered and bool(_PREPARE.search(lowered)))


@cache_by_text
def _is_path_local(text: str) -> bool:
    """Return True if the `search_path` that a text or its parameters set ends with the branch."""
    statements = list(filter(None, split_statements(text, "postgresql", standard_strings=True)))
    naming = [tokens for tokens in statements if "search_path" in " ".join(tokens)]
    return all(
        tokens[:2] == ["set", "local"] or ("true", ")") in pairwise(tokens)
        for tokens in naming or statements
    )
