"""Attach a saga runtime to its coordinator, and find the runtimes of a coordinator."""

from __future__ import annotations

from typing import TYPE_CHECKING, cast

from syncpoint.coordinator.coordinator import Coordinator, CoordinatorExtension
from syncpoint.coordinator.saga_outbox import SagaOutboxProvider

if TYPE_CHECKING:
    from .runtime import SagaRuntime


class SagaExtension:
    """The base class of `Sagas`, which passes the coordinator's callbacks on to a runtime.

    The runtime is not an extension itself, because applications may look for their `Sagas` object
    among the coordinator's extensions, or remove it from them.
    """

    def __init__(self, runtime: SagaRuntime) -> None:
        self._runtime = runtime
        runtime.coordinator._extensions.append(cast(CoordinatorExtension, self))

    if not TYPE_CHECKING:  # only the coordinator calls these, so editors should not offer them

        async def opened(self) -> None:
            await self._runtime.open()

        async def closing(self) -> None:
            await self._runtime.close()

        def died(self, error: BaseException) -> None:
            self._runtime.abort(error)


def list_runtimes(coordinator: Coordinator) -> list[SagaRuntime]:
    """Return the runtime of every `Sagas` object of a coordinator."""
    return [each._runtime for each in coordinator._extensions if isinstance(each, SagaExtension)]


def list_sagas_to_run(coordinator: Coordinator) -> list[str]:
    """Return the names of the saga functions that a coordinator runs while it is open."""
    registries = [runtime.registry for runtime in list_runtimes(coordinator)]
    return [name for each in registries if each.runs_sagas for name in each.functions]


def moves_remote_sagas(coordinator: Coordinator) -> bool:
    """Return whether a coordinator may have to move other services' sagas from a saga outbox."""
    registries = [runtime.registry for runtime in list_runtimes(coordinator)]
    has_outbox = any(isinstance(each, SagaOutboxProvider) for each in coordinator.participants)
    return has_outbox and any(each.runs_sagas and each.has_remote_sagas for each in registries)


def enable_sagas(coordinator: Coordinator) -> None:
    """Make an unopened coordinator run its sagas and schedules, like `Sagas(run=True)`."""
    for runtime in list_runtimes(coordinator):
        runtime.registry.runs_sagas = True


def disable_sagas(coordinator: Coordinator) -> None:
    """Leave an unopened coordinator's sagas and schedules to workers, like `Sagas(run=False)`."""
    for runtime in list_runtimes(coordinator):
        runtime.registry.runs_sagas = False
