"""Find the participant to whose database an engine or connection leads."""

from __future__ import annotations

from collections.abc import Sequence
from contextlib import suppress
from typing import Protocol

from sqlalchemy import Connection, Dialect, Engine

from ..watched_databases import DatabaseHolder, Targets, choose_target
from .state import EngineState


class _Candidate(DatabaseHolder, Protocol):
    @property
    def dialect(self) -> Dialect | None:
        """Identifies the participant's engine, if it has one."""


def find_target[C: _Candidate](
    candidates: Sequence[C], engine: Engine, connection: Connection | None = None
) -> C | None:
    """Return the candidate to whose database the engine leads. Only a connection is queried."""
    candidates = [c for c in candidates if engine.dialect.name in c.database.dialects]
    if owner := next((c for c in candidates if c.dialect is engine.dialect), None):
        return owner
    targets = EngineState.of(engine.dialect).last_targets
    if connection is not None:
        targets = connection.info.setdefault("syncpoint.targets", Targets())
        EngineState.of(engine.dialect).last_targets = targets
        with suppress(connection.dialect.loaded_dbapi.Error):  # the user's statement fails too
            for database in (c.database for c in candidates if c.database not in targets):
                targets[database] = database.is_target_of(connection.connection.dbapi_connection)
    return choose_target(candidates, targets, engine.url)
