"""The MySQL side of a crash-test process: its statements, and hooks in the drivers."""

from __future__ import annotations

from contextlib import suppress
from typing import Any

import aiomysql
import pymysql
from pymysql.constants.COMMAND import COM_QUERY

from syncpoint.mysql import MySQL
from tests.faults.crash.fault_injection import FaultTrigger
from tests.faults.crash.mysql_matrix import COMMIT, END, FATE, MARKER, PREPARE, ROLLBACK
from tests.support.participants.postgres.engines import DriverApplication

STATEMENT_BYTES = {
    MARKER: b"syncpoint_marker VALUES",
    FATE: b"NOWAIT",
    **{statement: statement.encode() for statement in (END, PREPARE, COMMIT, ROLLBACK)},
}
"""The bytes that identify each statement of the adapter."""


class MixedApplication(DriverApplication):
    """An application that also uses MySQL, for participants with a `mysql://` URL.

    It ignores the error for an invalid value there. MySQL has no deferred constraints, so this is
    how one of its branches comes to vote no.
    """

    def participant(self, name, url, **options):
        if url.startswith("mysql://"):
            return MySQL(name, url, **options)
        return super().participant(name, url, **options)

    async def execute(self, participant, statement, parameters=()):
        if not isinstance(participant, MySQL):
            await super().execute(participant, statement, parameters)
            return
        async with (await participant.connection()).cursor() as cursor:
            with suppress(pymysql.DataError):
                await cursor.execute(statement, parameters or None)

    def execute_blocking(self, participant, statement, parameters=()):
        if not isinstance(participant, MySQL):
            super().execute_blocking(participant, statement, parameters)
            return
        with participant.blocking.connection().cursor() as cursor:
            cursor.execute(statement, parameters or None)

    async def limit_lock_wait(self, participant):
        """Make the current transaction's statements fail after waiting a second for a lock."""
        is_mysql = isinstance(participant, MySQL)
        setting = "innodb_lock_wait_timeout = 1" if is_mysql else "lock_timeout = '1s'"
        await self.execute(participant, f"SET LOCAL {setting}")


def patch_mysql_statements(trigger: FaultTrigger, participant: str) -> None:
    """Reach `<participant> <STATEMENT>:sent` and `:answered` in aiomysql and PyMySQL."""
    query, blocking_query = aiomysql.Connection.query, pymysql.Connection.query

    def name_point(sql: str | bytes) -> str:
        message = sql.encode() if isinstance(sql, str) else sql
        matches = (name for name, part in STATEMENT_BYTES.items() if part in message)
        return f"{participant} {next(matches, '')}"

    async def watched(self: Any, sql: str | bytes, unbuffered: bool = False) -> Any:
        point = name_point(sql)
        if trigger.is_due(f"{point}:sent"):
            await self._execute_command(COM_QUERY, sql)
            trigger.meet()
        result = await query(self, sql, unbuffered)
        trigger.reach(f"{point}:answered")
        return result

    def watched_blocking(self: Any, sql: str | bytes, unbuffered: bool = False) -> Any:
        point = name_point(sql)
        if trigger.is_due(f"{point}:sent"):
            self._execute_command(COM_QUERY, sql)
            trigger.meet()
        result = blocking_query(self, sql, unbuffered)
        trigger.reach(f"{point}:answered")
        return result

    aiomysql.Connection.query = watched
    pymysql.Connection.query = watched_blocking  # type: ignore[method-assign]
