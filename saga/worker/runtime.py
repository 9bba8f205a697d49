"""Start and stop a service's saga engine whenever its coordinator opens and closes."""

from __future__ import annotations

import asyncio
from contextlib import suppress

from syncpoint.coordinator.barrier import BarrierProvider
from syncpoint.coordinator.coordinator import Coordinator
from syncpoint.coordinator.errors import ConfigurationError, CoordinatorClosed, LogUnavailable

from ..registry import SagaRegistry, check_unique_saga_names
from ..replay.loop import verify_asyncio
from . import evictable_function
from .clock import WorkerClock
from .engine import SagaEngine
from .extension import list_runtimes
from .on_demand import pause_if_on_demand
from .outbox_mover import list_outboxes
from .steps.executor import no_barriers_error


class SagaRuntime:
    """The owner of the successive saga engines of one `Sagas` object, and of their clock."""

    def __init__(self, coordinator: Coordinator, registry: SagaRegistry) -> None:
        self.coordinator = coordinator
        self.registry = registry
        self.payloads = coordinator._payloads
        self.current_engine: SagaEngine | None = None
        """None before the first use, and after the coordinator has closed."""
        self.clock = WorkerClock()
        self.stored_rows = 0
        """The rows that this process has inserted into the saga outbox, for the test kit."""
        pause_if_on_demand(coordinator, registry)

    async def open(self) -> None:
        """Validate the definitions and start the saga engine. Called when the coordinator opens.

        Raises:
            ConfigurationError: A definition is invalid.
        """
        self.registry.check()
        check_unique_saga_names(each.registry for each in list_runtimes(self.coordinator))
        participants = self.coordinator.participants
        with_barriers = {
            participant.name
            for participant in participants
            if isinstance(participant, BarrierProvider)
        }
        for step in self.registry.list_steps():
            barrier = step.options.barrier
            if barrier is not None and barrier.name not in with_barriers:
                raise ConfigurationError(f"{step.display_name}: {no_barriers_error(barrier.name)}")
        if self.registry.functions:
            with suppress(LogUnavailable):  # the keys of the first steps depend on the members
                await self.coordinator._require_engine().cluster.live_member_ids()
            self.engine()
        elif self._moves_rows and list_outboxes(self.coordinator):
            self.engine()

    @property
    def _moves_rows(self) -> bool:
        """A service without saga functions moves the rows that it stores for other services."""
        registry = self.registry
        is_service = registry.functions or registry.services.name or registry.has_remote_sagas
        return registry.runs_sagas and bool(is_service)

    async def close(self) -> None:
        """Drain and stop the saga engines. Called when the coordinator is about to close.

        All `Sagas` of the coordinator stop together, because a step of one may use another.
        """
        group = list_runtimes(self.coordinator)
        try:
            engines = [runtime.current_engine for runtime in group if runtime.current_engine]
            await asyncio.gather(*(engine.drain() for engine in engines))
        finally:
            for runtime in group:
                runtime.abort(CoordinatorClosed("the coordinator is closing"))
                runtime.current_engine = None

    def abort(self, error: BaseException) -> None:
        """Stop the engine immediately, and raise `error` in every caller that waits for a saga.

        Called when the coordinator has failed.
        """
        if self.current_engine is not None:
            self.current_engine.abort(error)

    def engine(self) -> SagaEngine:
        """Return the saga engine, creating and starting it if necessary.

        Raises:
            TransactionError: The coordinator cannot be used here, for example because it is not
                open.
        """
        coordinator_engine = self.coordinator._require_engine()
        if (
            self.current_engine is None
            or self.current_engine.transactions is not coordinator_engine
        ):
            verify_asyncio()
            evictable_function.close_abandoned()
            self.clock.source = coordinator_engine.ids.clock.now_ms
            self.current_engine = SagaEngine(self.coordinator, self.registry, self.clock)
        # Without saga functions, this process only queries sagas.
        if self.registry.functions and self.registry.runs_sagas:
            self.current_engine.start()
        if self._moves_rows:
            self.current_engine.mover.start()
        return self.current_engine
