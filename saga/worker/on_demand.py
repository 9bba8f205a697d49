"""Sagas that a test runs on demand: none runs until a caller waits for the result of one."""

from __future__ import annotations

from typing import TYPE_CHECKING
from weakref import WeakKeyDictionary

from syncpoint.coordinator.coordinator import Coordinator

from .extension import list_runtimes
from .real_databases import unprepared

if TYPE_CHECKING:
    from ..registry import SagaRegistry

_configured: WeakKeyDictionary[Coordinator, dict[SagaRegistry, bool]] = WeakKeyDictionary()
"""The coordinators whose sagas run on demand, with the `run` argument of each `Sagas`."""


def begin_on_demand(coordinator: Coordinator, *, is_automatic: bool) -> None:
    """Make a coordinator that is about to open a client, until `demand_sagas` is called."""
    _configured[coordinator] = {}
    if is_automatic:
        unprepared.add(coordinator)
    for runtime in list_runtimes(coordinator):
        pause_if_on_demand(coordinator, runtime.registry)


def end_on_demand(coordinator: Coordinator) -> None:
    """Return a closed coordinator to its configuration."""
    unprepared.discard(coordinator)
    for registry, runs_sagas in _configured.pop(coordinator, {}).items():
        registry.runs_sagas = runs_sagas


def pause_if_on_demand(coordinator: Coordinator, registry: SagaRegistry) -> None:
    """Include a `Sagas`, which a module may create while its coordinator is open."""
    if coordinator in _configured:
        _configured[coordinator].setdefault(registry, registry.runs_sagas)
        registry.runs_sagas = False


def demand_sagas(coordinator: Coordinator) -> None:
    """Run such a coordinator's sagas from now on, since its caller would wait forever."""
    for runtime in list_runtimes(coordinator) if coordinator in _configured else ():
        if not runtime.registry.runs_sagas:
            runtime.registry.runs_sagas = True
            runtime.engine()
