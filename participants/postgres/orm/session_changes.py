"""Find the statements whose effect on a session can outlive their transaction.

A session of asyncpg or psycopg2 is closed after one. It cannot be reset: these drivers do not
reveal what the engine's listeners have sent, and the server does not list custom settings. The same
holds for a connection of the engine's own pool on any driver.
"""

from __future__ import annotations

import re
from collections.abc import Iterable, Iterator
from contextlib import closing, suppress
from itertools import count, pairwise
from typing import Any

from syncpoint.coordinator.stores.postgresql.quoting import quote_literal

from ...sql_scanner import cache_by_text, find_command, is_plain_statement, scan, split_statements

_STATELESS_COMMANDS = frozenset((
    "select", "with", "values", "table", "insert", "update", "delete", "merge", "truncate", "show",
    "lock", "notify", "savepoint", "release", "rollback", "set", "copy", "(",
))  # fmt: skip
_BEFORE_COMMAND = ("", "begin", "then", "else", "loop")
_COMMANDS_IN_FUNCTIONS = ("reset", "execute", "create", "listen", "prepare", "discard")
_SESSION_LOCKS = ("pg_advisory_lock", "pg_try_advisory_lock")
_WORDS_OF_CHANGES = (*_BEFORE_COMMAND[1:], "advisory_lock", "set_config", "temp", "local", "global")
"""After a statement's command, `_has_change` finds nothing without one of these."""
_PLACEHOLDER = re.compile(r"%%|%s|%\((\w+)\)s|\$(\d+)(?:::BOOLEAN)?")
_READ_SOURCES = (
    "SELECT lower(proname), prosrc FROM pg_catalog.pg_proc WHERE lower(proname) IN ({}) "
    "AND pronamespace <> 'pg_catalog'::regnamespace"
)


def may_change_session(text: str, parameters: Any) -> bool:
    """Return True if a text may change its session, apart from the application's functions."""
    return _check(text) and _check(_inline_true(text, parameters))


def _inline_true(text: str, parameters: Any) -> str:
    """Reveal a bound `is_local` argument of `set_config`."""
    positions = count()

    def replace(match: re.Match[str]) -> str:
        with suppress(LookupError, TypeError):
            key = next(positions) if match[0] == "%s" else match[1] or int(match[2]) - 1
            if parameters[key] is True:
                return "true"
        return match[0]

    return _PLACEHOLDER.sub(replace, text)


@cache_by_text
def _check(text: str) -> bool:
    if _is_ordinary(text):
        return False
    return any(each[0] not in _STATELESS_COMMANDS or _has_change(each) for each in _split(text))


def _is_ordinary(text: str) -> bool:
    """Rule out a change without the tokens, of which a bulk INSERT has very many."""
    lowered = text.lower()
    return (
        find_command(text, "postgresql") in ("select", "insert", "update", "delete")
        and not any(word in lowered for word in _WORDS_OF_CHANGES)
        and is_plain_statement(text, "postgresql", standard_strings=True)
    )


def _split(text: str) -> Iterator[list[str]]:
    return filter(None, split_statements(text, "postgresql", standard_strings=True))


def _has_change(tokens: list[str]) -> bool:
    """Examine one statement of SQL or PL/pgSQL."""
    open_calls: list[str] = []
    for before, token, after in zip(["", *tokens], tokens, [*tokens[1:], ""], strict=False):
        if token == "(":
            open_calls.append(before.strip('"'))
        elif token == ")" and open_calls:
            call = open_calls.pop()
            if call.startswith(_SESSION_LOCKS) or (call == "set_config" and before != "true"):
                return True
        elif before in _BEFORE_COMMAND:
            is_local = after in ("local", "transaction", "constraints")
            if token in _COMMANDS_IN_FUNCTIONS or (token == "set" and not is_local):
                return True
        elif before == "into" and token in ("temp", "temporary", "local", "global", "pg_temp"):
            return True
    return False


class PostgresSessionWatcher:
    """The `SessionWatcher` of one branch."""

    def __init__(self, functions: FunctionCatalog) -> None:
        self._functions = functions
        self._calls: set[str] = set()
        self._has_changed = False

    def note_statement(self, statement: str, parameters: Any) -> None:
        self._has_changed |= may_change_session(statement, parameters)
        self._calls |= scan(statement, "postgresql").calls

    def has_changed(self, connection: Any) -> bool:
        if self._has_changed or not self._calls:
            return self._has_changed
        has_changed = self._functions.may_calls_change_session(self._calls, connection)
        connection.rollback()  # it sends nothing unless a function had to be read
        return has_changed


class FunctionCatalog:
    """The source of the functions that one database's queries call. Each is read once."""

    def __init__(self) -> None:
        self._functions: dict[str, tuple[bool, set[str]]] = {}
        """For each name, whether the function changes its session, and the names that it calls."""

    def may_change_session(self, query: str, connection: Any) -> bool:
        """Follow a query's calls, reading unknown functions on a DBAPI connection."""
        return self.may_calls_change_session(scan(query, "postgresql").calls, connection)

    def may_calls_change_session(self, calls: Iterable[str], connection: Any) -> bool:
        """Like `may_change_session`, for the names of functions."""
        seen: set[str] = set()
        while names := {name for name in calls if name.isidentifier()} - seen:
            seen |= names
            if unknown := [name for name in names if name not in self._functions]:
                self._read(unknown, connection)
            if any(self._functions[name][0] for name in names):
                return True
            calls = [call for name in names for call in self._functions[name][1]]
        return False

    def _read(self, names: list[str], connection: Any) -> None:
        bodies: dict[str, list[list[str]]] = {name: [] for name in names}
        with closing(connection.cursor()) as cursor:
            cursor.execute(_READ_SOURCES.format(", ".join(map(quote_literal, names))))
            for name, source in cursor.fetchall():
                bodies[name] += _split(source)
        for name, body in bodies.items():
            pairs = (pair for tokens in body for pair in pairwise(tokens))
            calls = {token.strip('"') for token, after in pairs if after == "("}
            self._functions[name] = any(map(_has_change, body)), calls
