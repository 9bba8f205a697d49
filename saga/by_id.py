"""A saga of which a process knows the id alone: neither its arguments nor its functions."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from syncpoint.saga.definition import SagaRegistry
from syncpoint.saga.engine import SagaEngine
from syncpoint.saga.forgetting import read_start_record
from syncpoint.saga.journals import resolve_saga_id
from syncpoint.saga.model import SagaState
from syncpoint.saga.program import ServiceResolver
from syncpoint.saga.started import RunHandle


class LookupHandle:
    """A `Handle` for a saga known only by its id. Each call looks the run up in the log."""

    def __init__(
        self,
        engine: Callable[[], SagaEngine],
        definitions: SagaRegistry,
        services: ServiceResolver,
        saga_id: str,
    ) -> None:
        self._engine = engine
        self._definitions = definitions
        self._services = services
        self._id = saga_id

    def __repr__(self) -> str:
        return f"<saga {self._id}>"

    @property
    def id(self) -> str:
        return self._id

    async def result(self) -> Any:
        return await (await self._resolve()).result()

    async def status(self) -> SagaState:
        return await (await self._resolve()).status()

    async def doing(self) -> list[str]:
        return await (await self._resolve()).doing()

    async def progress(self) -> Any:
        return await (await self._resolve()).progress()

    async def cancel(self, reason: str) -> None:
        await (await self._resolve()).cancel(reason)

    async def _resolve(self) -> RunHandle:
        """Return the handle of the run that has this id. Raises `NoSuchSaga`."""
        start = (await resolve_saga_id(self._engine().journal, self._id, self._services.name)).start
        saga = self._definitions.functions.get(start.definition)
        if saga is not None and self._services.explain_foreign(
            read_start_record(start).service, saga
        ):
            saga = None  # another service's function with the same name
        return RunHandle(self._engine, self._definitions, saga, self._id, start.saga, start.run)
