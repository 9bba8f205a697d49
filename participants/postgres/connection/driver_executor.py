"""Run statements that are written for psycopg in a branch on asyncpg or psycopg2."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

from psycopg import sql

from syncpoint.coordinator.transaction.transaction import GlobalTransaction

from .driver_session import DriverSession


def inline_parameters(statement: str, parameters: Sequence[Any]) -> str:
    """Replace each `%s` by a literal, which no codec or adapter of the user's can change."""
    first, *parts = statement.split("%s")
    literals = (sql.Literal(value).as_string(None) for value in parameters)
    return first + "".join(f"({text}){part}" for text, part in zip(literals, parts, strict=True))


class DriverExecutor:
    """The `execute` of a psycopg connection, without results. Driver errors propagate."""

    def __init__(self, session: DriverSession) -> None:
        self._session = session

    async def execute(self, statement: str, parameters: Sequence[Any]) -> None:
        await self._session.run_statement(inline_parameters(statement, parameters), statement)


class BlockingDriverExecutor:
    """Like `DriverExecutor`, for the threads of a synchronous transaction."""

    def __init__(self, session: DriverSession, transaction: GlobalTransaction) -> None:
        self._executor = DriverExecutor(session)
        self._transaction = transaction

    def execute(self, statement: str, parameters: Sequence[Any]) -> None:
        self._transaction.run(self._executor.execute(statement, parameters))
