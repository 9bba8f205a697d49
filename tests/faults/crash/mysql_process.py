"""The MySQL side of a crash-test process: its statements, and hooks in the drivers."""

from __future__ import annotations

from contextlib import suppress
from typing import Any

import aiomysql
import pymysql

from syncpoint.mysql import MySQL
from syncpoint.participants.mysql.drivers import ServerSession
from tests.faults.crash.fault_injection import FaultTrigger
from tests.faults.crash.mysql_matrix import COMMIT, END, FATE, PREPARE, ROLLBACK
from tests.support.participants.postgres.engines import DriverApplication

STATEMENT_BYTES = {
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
    send, blocking_send = aiomysql.Connection._execute_command, pymysql.Connection._execute_command
    execute = ServerSession.execute

    def name_points(sql: str | bytes, event: str) -> list[str]:
        """Return a point for each statement in a message."""
        message = sql.encode() if isinstance(sql, str) else sql
        names = (name for name, part in STATEMENT_BYTES.items() if part in message)
        return [f"{participant} {name}:{event}" for name in names]

    async def watched_send(self: Any, command: int, sql: str | bytes) -> None:
        is_due = any(map(trigger.is_due, name_points(sql, "sent")))
        await send(self, command, sql)
        if is_due:
            trigger.meet()

    def watched_blocking_send(self: Any, command: int, sql: str | bytes) -> None:
        is_due = any(map(trigger.is_due, name_points(sql, "sent")))
        blocking_send(self, command, sql)
        if is_due:
            trigger.meet()

    async def watched_execute(self: ServerSession, *statements: str, **options: Any) -> Any:
        rows = await execute(self, *statements, **options)
        for point in name_points(" ".join(statements), "answered"):
            trigger.reach(point)
        return rows

    aiomysql.Connection._execute_command = watched_send
    pymysql.Connection._execute_command = watched_blocking_send  # type: ignore[attr-defined]
    ServerSession.execute = watched_execute  # type: ignore[method-assign]
