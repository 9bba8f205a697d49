"""`syncpoint worker`: a process that resumes sagas that other processes have abandoned."""

from __future__ import annotations

import asyncio
import logging
from typing import TYPE_CHECKING

from syncpoint.coordinator.commands.options import Application, ConfigFile
from syncpoint.coordinator.commands.telling import notify
from syncpoint.coordinator.errors import ConfigurationError

if TYPE_CHECKING:
    from syncpoint.coordinator.coordinator import Coordinator

EXIT_STOPPED = 0


def worker(config: ConfigFile = None, application: Application = None) -> int:
    """Resume sagas that other processes have abandoned, until Ctrl-C or SIGTERM.

    Needs the sagas' code: --app names the coordinator in a module that imports them all. Any number
    of workers can run alongside services that run sagas themselves. When stopped, a worker lets
    running steps finish, and other processes take over its sagas.

    Exits 0 after a clean stop.
    """
    from syncpoint.coordinator.commands.target import load_coordinator
    from syncpoint.saga import Sagas

    coordinator = load_coordinator(config, application)
    registries = [
        companion.functions for companion in coordinator.companions if isinstance(companion, Sagas)
    ]
    names = [name for functions in registries for name in functions]
    if not names:
        raise ConfigurationError(
            "no saga is defined on this coordinator: name it in a module that imports them all, "
            "--app shop.orders:coordinator for instance"
        )
    asyncio.run(_run_worker(coordinator, names))
    return EXIT_STOPPED


async def _run_worker(coordinator: Coordinator, names: list[str]) -> None:
    from syncpoint.coordinator.commands.signals import until_signal

    with until_signal():
        async with coordinator:
            message = f"this worker runs the sagas {', '.join(names)}; Ctrl-C stops it"
            notify(message, logging.INFO)
            await asyncio.Event().wait()
