"""The faults of the layout `kafka`. Each runs under load, and leaves everything running."""

from __future__ import annotations

import asyncio
import signal
from collections.abc import Awaitable, Callable

from syncpoint.participants.kafka.embedded import Brokers
from tests.faults.timing import holds_within, pace
from tests.faults.torture.soak.kafka.environment import (
    SESSIONS,
    GuideService,
    GuideSlot,
    KafkaEnvironment,
)
from tests.support.servers.signals import stopped

OUTAGE_SECONDS = 3.0
PAUSE_SECONDS = 7.0
"""Longer than a request's timeout, and than `failure_detection_timeout`."""
SESSION_PAUSE_SECONDS = 12.0
"""Longer than the session of a consumer in its group."""
AIMING_SECONDS = 3.0
IDLE_SECONDS = 0.03
IDLE_WRITERS = f"""{SESSIONS} AND backend_xid IS NOT NULL AND state = 'idle in transaction'
AND state_change < now() - interval '{IDLE_SECONDS} s'"""


async def suspend_in_transaction(service: GuideService, slot: GuideSlot) -> None:
    """Suspend a process, if possible at a moment that leaves uncommitted writes open."""

    async def has_hit() -> bool:
        slot.signal(signal.SIGCONT)
        await pace(IDLE_SECONDS)
        slot.signal(signal.SIGSTOP)
        await pace(IDLE_SECONDS)
        return service.count(IDLE_WRITERS) > 0

    await holds_within(has_hit, AIMING_SECONDS)


async def kill_processes(service: GuideService) -> None:
    for slot in service.slots:
        await suspend_in_transaction(service, slot)
        await slot.replace()


async def pause_processes(service: GuideService, seconds: float) -> None:
    for slot in service.slots:
        await suspend_in_transaction(service, slot)
        await pace(seconds)
        slot.signal(signal.SIGCONT)


async def restart_server(stop: Callable[[], None], start: Callable[[], object]) -> None:
    await asyncio.to_thread(stop)
    await pace(OUTAGE_SECONDS)
    await asyncio.to_thread(start)


async def restart_database(service: GuideService) -> None:
    await restart_server(service.server.stop, service.server.start)


async def kill_database(service: GuideService) -> None:
    await restart_server(service.server.kill, service.server.start)


async def pause_database(service: GuideService) -> None:
    with stopped(service.server):
        await pace(PAUSE_SECONDS)


async def pause_broker(brokers: Brokers) -> None:
    brokers.pause()
    await pace(SESSION_PAUSE_SECONDS)
    brokers.resume()


async def deploy(stage: KafkaEnvironment) -> None:
    await stage.apply_schema()
    stage.deploys += 1
    for slot in stage.slots:
        await slot.replace_gracefully()


# The processes survive the faults of the servers, so leaks add up over those scenarios.
SCENARIOS: dict[str, Callable[[KafkaEnvironment], Awaitable[None]]] = {
    "restart-shop-database": lambda stage: restart_database(stage.shop),
    "restart-billing-database": lambda stage: restart_database(stage.billing),
    "restart-broker": lambda stage: restart_server(stage.brokers.stop, stage.brokers.start),
    "kill-shop-database": lambda stage: kill_database(stage.shop),
    "kill-billing-database": lambda stage: kill_database(stage.billing),
    "kill-broker": lambda stage: restart_server(stage.brokers.kill, stage.brokers.start),
    "pause-shop-database": lambda stage: pause_database(stage.shop),
    "pause-billing-database": lambda stage: pause_database(stage.billing),
    "pause-broker": lambda stage: pause_broker(stage.brokers),
    "pause-shop": lambda stage: pause_processes(stage.shop, PAUSE_SECONDS),
    "pause-billing": lambda stage: pause_processes(stage.billing, SESSION_PAUSE_SECONDS),
    "kill-shop": lambda stage: kill_processes(stage.shop),
    "kill-billing": lambda stage: kill_processes(stage.billing),
    "deploy": deploy,
}
