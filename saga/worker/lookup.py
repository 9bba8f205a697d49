"""Find a saga by id, also while its start waits in the saga outbox."""

from __future__ import annotations

from contextlib import suppress
from typing import TYPE_CHECKING

from syncpoint.coordinator.errors import NoSuchSaga
from syncpoint.coordinator.log.journal import SagaRun

from ..journal.store import resolve_saga_id

if TYPE_CHECKING:
    from .engine import SagaEngine


async def find_or_move_saga(engine: SagaEngine, saga_id: str, service: str) -> SagaRun:
    """Like `resolve_saga_id`, but move the committed rows of a saga that the log lacks."""
    with suppress(NoSuchSaga):
        return await resolve_saga_id(engine.journal, saga_id, service)
    await engine.mover.move_saga(saga_id)
    # Even if there was no row, since a worker may have moved it in the meantime.
    return await resolve_saga_id(engine.journal, saga_id, service)
