"""A saga of which a process knows the id alone: neither its arguments nor its functions."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from syncpoint.saga.definition import Definitions
from syncpoint.saga.engine import SagaEngine
from syncpoint.saga.forgetting import body_of
from syncpoint.saga.journals import find_own
from syncpoint.saga.model import State
from syncpoint.saga.program import Services
from syncpoint.saga.started import Started


class ById:
    """A `Handle` for a saga known only by its id. Each call looks the run up in the log."""

    def __init__(
        self,
        engine: Callable[[], SagaEngine],
        definitions: Definitions,
        services: Services,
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
        return await (await self._found()).result()

    async def status(self) -> State:
        return await (await self._found()).status()

    async def doing(self) -> list[str]:
        return await (await self._found()).doing()

    async def progress(self) -> Any:
        return await (await self._found()).progress()

    async def cancel(self, reason: str) -> None:
        await (await self._found()).cancel(reason)

    async def _found(self) -> Started:
        """Return the handle of the run that has this id. Raises `NoSuchSaga`."""
        start = (await find_own(self._engine().journal, self._id, self._services.name)).start
        saga = self._definitions.functions.get(start.definition)
        if saga is not None and self._services.why_another(body_of(start).service, saga):
            saga = None  # another service's function with the same name
        return Started(self._engine, self._definitions, saga, self._id, start.saga, start.run)
