"""Reset a session to its initial state before its next user gets it.

The state that outlives a transaction is what DISCARD ALL clears. Resetting each kind costs the
server a microsecond or two, querying it costs tens to hundreds, and custom settings are listed
nowhere. So everything is reset unconditionally, in the message that ends the branch.

State created by the user's `configure` is preserved. Its role and settings are applied again. Other
kinds of state that it used are compared instead of reset, and the session is discarded if they
changed.

A custom setting from `configure` is preserved only if its name appears in a statement sent there,
or in the source of a function that such a statement calls. Sequence state is not reset if any
sequence has a CACHE above 1, because its cached numbers would be lost. After SQL's PREPARE the
session is closed.
"""

from __future__ import annotations

import re
from collections.abc import Iterable, Mapping, Sequence
from functools import lru_cache
from string.templatelib import Template
from typing import Any

import msgspec
from psycopg import BaseConnection, sql

from syncpoint.coordinator.stores.postgresql.quoting import quote_text_array

from ..sql.responses import PostgresReply
from ..sql.statements import UNLOCK
from ..sql.time_limits import IS_LIMIT_LOCK, UNLOCK_LIMITS
from . import psycopg_compat


class _SessionStateKind(msgspec.Struct, frozen=True):
    """One kind of session state: the SQL that resets it, and a query that fingerprints it."""

    reset: str
    query: str


_CACHED = "cached"
_STATE_KINDS = (
    _SessionStateKind("CLOSE ALL", "(SELECT array_agg(name ORDER BY name)::text FROM pg_cursors)"),
    _SessionStateKind(
        "UNLISTEN *", "(SELECT array_agg(c ORDER BY c)::text FROM pg_listening_channels() c)"
    ),
    _SessionStateKind(
        "DISCARD TEMP",
        "(SELECT array_agg(objid ORDER BY objid)::text FROM pg_depend "
        "WHERE refclassid = 'pg_namespace'::regclass AND refobjid = pg_my_temp_schema())",
    ),
    # Discarding would waste the session's cached sequence values in every transaction.
    _SessionStateKind(
        "DISCARD SEQUENCES", f"(SELECT '{_CACHED}' FROM pg_sequence WHERE seqcache > 1 LIMIT 1)"
    ),
)
_LOCKS = (
    "(SELECT array_agg((classid, objid, objsubid, mode) ORDER BY classid, objid, objsubid, mode)"
    "::text FROM pg_locks WHERE locktype = 'advisory' AND pid = pg_backend_pid() "
    f"AND NOT {IS_LIMIT_LOCK})"
)
_STATEMENTS = (
    "(SELECT array_agg(name ORDER BY name)::text FROM pg_prepared_statements WHERE from_sql)"
)
_SET_ROLE = "'SET ROLE ' || quote_ident(nullif(current_setting('role'), 'none'))"
_VALUE = """CASE WHEN setting !~ '[^ -~]' THEN quote_literal(setting)
    ELSE format('convert_from(decode(%L, ''hex''), getdatabaseencoding())',
                encode(convert_to(setting, getdatabaseencoding()), 'hex')) END"""
"""Builds the SQL for a setting's value in ASCII, which suits any `client_encoding`."""
_AFTER_PREPARE = ("RESET ALL", "DISCARD SEQUENCES")
_MAX_NAMES = 1000
_POOLER_SETTINGS = (
    b"application_name", b"client_encoding", b"datestyle", b"intervalstyle", b"timezone",
    b"standard_conforming_strings",
)  # fmt: skip
"""Settings that a pooler applies to each backend on behalf of its client."""

# Also matches `SET "app"."tenant"` once quotes are removed; the server filters out non-settings.
_SETTING = re.compile(rb"[A-Za-z_][\w$]*(?:\.[A-Za-z_][\w$]*)+")
_WORD = re.compile(rb"[a-z_]\w*")
_SETTING_IN_SOURCE = "[A-Za-z_][A-Za-z0-9_]*(?:[.][A-Za-z_][A-Za-z0-9_]*)+"


class SessionResetPlan(msgspec.Struct, frozen=True):
    """The ways to reset one session, from which `step_after` chooses."""

    usual: ResetStep
    thorough: ResetStep
    """Also checks for statements left by SQL's PREPARE, which costs the server more."""
    brief: ResetStep | None
    """For use after PREPARE TRANSACTION, which itself rejects temporary tables, WITH HOLD cursors
    and LISTEN. None if some state must be verified.
    """
    set_role: bytes
    """The SQL that restores the session's initial role; empty if that is the login role."""
    releases_limit_locks: bool
    """False if it keeps the session's advisory locks, and expects no limit lock among them."""
    keeps_state: bool = False
    """True for a session of the application, which loses only its limit lock."""

    @classmethod
    def from_unlock(cls, unlock: str) -> SessionResetPlan:
        """Build the plan that runs only the query `unlock`."""
        step = ResetStep.from_statements([unlock], None)
        return cls(step, step, None, b"", releases_limit_locks=True, keeps_state=True)

    @classmethod
    def from_baseline(
        cls, reply: PostgresReply, role: bytes | None, *, uses_limit_locks: bool = False
    ) -> SessionResetPlan:
        """Build the plan from the reply to `baseline_query`."""
        settings, *values, locks, statements, current_user, set_role = reply.rows[0]
        resets = ["RESET ALL"]
        queries = ["current_user"]
        expected = [current_user]
        for kind, state in zip(_STATE_KINDS, values, strict=True):
            if state is None:
                resets.append(kind.reset)
            elif state != _CACHED:
                queries.append(kind.query)
                expected.append(state)
        roles = [set_role] if set_role else []  # a commit may have returned to the login role
        queries.append(UNLOCK if locks is None else _LOCKS)
        expected.append(locks or "")
        if locks is not None and uses_limit_locks:
            queries.append(f"{UNLOCK_LIMITS} >= 0")
            expected.append("t")

        def build_step(queries: Sequence[str], expected: Sequence[str | None]) -> ResetStep:
            columns = ", ".join(("pg_my_temp_schema()", *queries, *filter(None, [settings])))
            steps = (*resets, set_role or "RESET ROLE", f"SELECT {columns}")
            return ResetStep.from_statements(steps, role, expected)

        is_plain = settings is None and len(queries) == 2 and locks is None
        after_prepare = [sql for sql in resets if sql in _AFTER_PREPARE]
        brief = ResetStep.from_statements([*after_prepare, *roles, f"SELECT {UNLOCK}"], role)
        set_role_sql = (set_role or "").encode()
        thorough = build_step([*queries, _STATEMENTS], [*expected, statements])
        releases_limit_locks = locks is None or uses_limit_locks
        if statements is not None:  # psycopg's DEALLOCATE ALL may drop them in any transaction
            return cls(thorough, thorough, None, set_role_sql, releases_limit_locks)
        usual = build_step(queries, expected)
        return cls(usual, thorough, brief if is_plain else None, set_role_sql, releases_limit_locks)

    def step_after(self, statement: bytes, *, has_new_texts: bool) -> ResetStep:
        """Return the reset to append to a statement that ends the transaction."""
        if self.brief is not None and not has_new_texts and b"PREPARE TRANSACTION" in statement:
            return self.brief
        return self.thorough if has_new_texts else self.usual


class ResetStep(msgspec.Struct, frozen=True):
    """SQL appended to the end of a transaction to reset the session, and its expected result.

    Attributes:
        statement: The SQL, with a leading semicolon.
        result_count: The number of results that it produces.
        role: The expected `session_authorization`, which the server reports without being asked.
        expected: The values of the last result's columns, from the second; extra columns are
            ignored. The first is the oid of the temporary schema. Empty if there is no query.
    """

    statement: bytes
    result_count: int
    role: bytes | None
    expected: tuple[str | None, ...] = ()

    @classmethod
    def from_statements(
        cls, statements: Sequence[str], role: bytes | None, expected: Sequence[str | None] = ()
    ) -> ResetStep:
        """Build the step that runs the statements in order."""
        return cls("; ".join(("", *statements)).encode(), len(statements), role, tuple(expected))


def baseline_query(setup_statements: Sequence[bytes], is_pooled: bool) -> bytes:
    """Build the query for the initial state of a new session.

    A custom setting can be found only by name, so names are taken from `setup_statements` and from
    the source of the functions that they mention. Behind a pooler, settings that are not mentioned
    are ignored, because they may be another client's.
    """
    text = b"\n".join(setup_statements).replace(b'"', b"")
    names = sorted(set(_SETTING.findall(text)))[:_MAX_NAMES]
    words = sorted(set(_WORD.findall(text.lower())))[:_MAX_NAMES]
    own_settings = (
        f"lower(name) = ANY ({_array([*words, *_POOLER_SETTINGS])})" if is_pooled else "true"
    )
    # RESET ALL and pg_settings both omit the role.
    role = "NULL" if is_pooled and b"role" not in words else _SET_ROLE
    queries = ", ".join((*(kind.query for kind in _STATE_KINDS), _LOCKS, _STATEMENTS))
    return f"""
SELECT (SELECT string_agg(format('set_config(%L, %s, false)', name, {_VALUE}), ', ') FROM (
          SELECT name, setting FROM pg_settings
           WHERE source = 'session' AND {own_settings} AND name NOT IN
                 ('transaction_isolation', 'transaction_read_only', 'transaction_deferrable')
          UNION
          SELECT name, current_setting(name, true) FROM (
            SELECT unnest({_array(names)}) UNION
            SELECT (regexp_matches(prosrc, '{_SETTING_IN_SOURCE}', 'g'))[1] FROM pg_proc
             WHERE proname = ANY ({_array(words)}) AND pronamespace <> 'pg_catalog'::regnamespace
          ) AS named (name) WHERE current_setting(name, true) IS NOT NULL
            AND NOT EXISTS (SELECT FROM pg_settings AS listed WHERE listed.name = named.name)
       ) AS settings), {queries}, current_user, {role}""".encode()


def _array(names: Sequence[bytes]) -> str:
    return quote_text_array(name.decode() for name in names)


class _SetupRecorder:
    """Shadows `cursor` and `wait` on one connection object."""

    def __init__(self, connection: Any) -> None:
        self.texts: list[bytes] = []
        self._connection = connection

    def cursor(self, *args: Any, **options: Any) -> Any:
        cursor = type(self._connection).cursor(self._connection, *args, **options)
        kind: Any = type(cursor)
        cursor.__class__ = _recording_cursor_class(kind)
        return cursor

    def wait(self, exchange: Any, *args: Any, **options: Any) -> Any:
        # A cursor constructed directly, as in `ClientCursor(connection)`, is seen only here.
        self.record(psycopg_compat.exchange_arguments(exchange))
        return type(self._connection).wait(self._connection, exchange, *args, **options)

    def record(self, value: object) -> None:
        if isinstance(value, str):
            self.texts.append(value.encode("utf-8", "replace"))
        elif isinstance(value, bytes):
            self.texts.append(value)
        elif isinstance(value, sql.Composable):
            self.texts.append(value.as_bytes(self._connection))
        elif isinstance(value, Mapping):
            self.record(list(value.values()))
        elif isinstance(value, list | tuple):
            for item in value:
                self.record(item)
        elif isinstance(value, Template):
            self.record([value.strings, value.values])


def _recorder(connection: object) -> _SetupRecorder | None:
    recorder = getattr(vars(connection).get("wait"), "__self__", None)
    return recorder if isinstance(recorder, _SetupRecorder) else None


@lru_cache(maxsize=100)
def _recording_cursor_class(kind: Any) -> type:
    def execute(self: Any, *args: Any, **options: Any) -> Any:
        if recorder := _recorder(self.connection):
            recorder.record([args, options])
        return kind.execute(self, *args, **options)

    def executemany(self: Any, query: Any, params_seq: Iterable[Any], **options: Any) -> Any:
        if recorder := _recorder(self.connection):
            params_seq = list(params_seq)
            recorder.record([query, params_seq])
        return kind.executemany(self, query, params_seq, **options)

    members = {"__slots__": (), "execute": execute, "executemany": executemany}
    return type(kind.__name__, (kind,), members)


def start_recording(connection: BaseConnection[Any]) -> None:
    """Record the connection's statements until `stop_recording`. Idempotent.

    PostgreSQL does not list custom settings such as `app.tenant`. The session reset finds their
    names in these statements, so that it can restore them.
    """
    if _recorder(connection) is None:
        recorder = _SetupRecorder(connection)
        vars(connection).setdefault("cursor", recorder.cursor)
        vars(connection)["wait"] = recorder.wait


def stop_recording(connection: BaseConnection[Any]) -> list[bytes]:
    """Stop recording, and return the statements and their text parameters."""
    recorder = _recorder(connection)
    if recorder is None:
        return []
    if vars(connection)["cursor"] == recorder.cursor:  # a listener may have replaced it
        del vars(connection)["cursor"]
    del vars(connection)["wait"]
    return recorder.texts
