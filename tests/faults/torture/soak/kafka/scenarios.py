"""The faults of the layout `kafka`. Each runs under load, and leaves everything running."""

from __future__ import annotations

import asyncio
import signal
from collections.abc import Awaitable, Callable

from syncpoint.participants.kafka.embedded import Broker
from tests.faults.timing import holds_within, pace
from tests.faults.torture.brokers import wait_until_in_sync
from tests.faults.torture.direct_rounds import ROUND_POINTS, TAKEOVER_SECONDS, hold_direct_round
from tests.faults.torture.soak.kafka.environment import (
    SESSIONS,
    GuideService,
    GuideSlot,
    KafkaEnvironment,
)
from tests.faults.torture.soak.kafka.lasting_faults import (
    deploy_with_hung_handler,
    hold_dump_snapshots,
    run_saga_backlog,
    switch_billing_database,
    switch_shop_database,
)
from tests.support.participants.kafka.commands import running_old_relay
from tests.support.servers.signals import stopped
from tests.support.waiting import PATIENCE

OUTAGE_SECONDS = 3.0
PAUSE_SECONDS = 7.0
"""Longer than a request's timeout, and than `failure_detection_timeout`."""
SESSION_PAUSE_SECONDS = 12.0
"""Longer than the session of a consumer in its group."""
AIMING_SECONDS = 3.0
OLD_RELAY_SECONDS = 10.0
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


async def restart_broker(broker: Broker) -> None:
    await restart_server(broker.stop, broker.start)


async def kill_broker(broker: Broker) -> None:
    await restart_server(broker.kill, broker.start)


async def pause_broker(broker: Broker) -> None:
    broker.pause()
    await pace(SESSION_PAUSE_SECONDS)
    broker.resume()


async def disrupt_brokers(
    stage: KafkaEnvironment, disrupt: Callable[[Broker], Awaitable[None]]
) -> None:
    """Disrupt one broker after another, so that each replicated partition keeps a leader."""
    for broker in stage.brokers.each:
        await disrupt(broker)
        if len(stage.brokers.each) > 1:
            await wait_until_in_sync(stage.brokers)


async def pause_until_takeover(slot: GuideSlot) -> None:
    slot.signal(signal.SIGSTOP)
    await pace(TAKEOVER_SECONDS)
    slot.signal(signal.SIGCONT)


async def disrupt_direct_rounds(
    stage: KafkaEnvironment, disrupt: Callable[[GuideSlot], Awaitable[None]]
) -> None:
    for point in ROUND_POINTS:
        async with hold_direct_round(stage.folder, point, PATIENCE) as name:
            if name is None:
                stage.evidence.stalls.append(f"a direct round at {point}")
            else:
                await disrupt(next(slot for slot in stage.shop.slots if slot.name == name))


async def run_old_relay(stage: KafkaEnvironment) -> None:
    """Run a relay of 0.9.0 beside the shop's, and kill it."""
    async with running_old_relay(stage.write_relay_config()) as relay:
        await relay.wait_for("relay of events is open")
        await pace(OLD_RELAY_SECONDS)


async def deploy(stage: KafkaEnvironment) -> None:
    await stage.apply_schema()
    stage.deploys += 1
    for slot in stage.slots:
        await slot.replace_gracefully()


# The processes survive the faults of the servers, so leaks add up over those scenarios.
SCENARIOS: dict[str, Callable[[KafkaEnvironment], Awaitable[None]]] = {
    "restart-shop-database": lambda stage: restart_database(stage.shop),
    "restart-billing-database": lambda stage: restart_database(stage.billing),
    "restart-broker": lambda stage: disrupt_brokers(stage, restart_broker),
    "kill-shop-database": lambda stage: kill_database(stage.shop),
    "kill-billing-database": lambda stage: kill_database(stage.billing),
    "kill-broker": lambda stage: disrupt_brokers(stage, kill_broker),
    "pause-shop-database": lambda stage: pause_database(stage.shop),
    "pause-billing-database": lambda stage: pause_database(stage.billing),
    "pause-broker": lambda stage: disrupt_brokers(stage, pause_broker),
    "pause-shop": lambda stage: pause_processes(stage.shop, PAUSE_SECONDS),
    "pause-billing": lambda stage: pause_processes(stage.billing, SESSION_PAUSE_SECONDS),
    "switch-shop-database": switch_shop_database,
    "switch-billing-database": switch_billing_database,
    "dump": hold_dump_snapshots,
    "backlog-shop": lambda stage: run_saga_backlog(stage, stage.shop),
    "backlog-billing": lambda stage: run_saga_backlog(stage, stage.billing),
    "kill-shop": lambda stage: kill_processes(stage.shop),
    "kill-billing": lambda stage: kill_processes(stage.billing),
    "deploy": deploy,
    "hung-handler": deploy_with_hung_handler,
}
DIRECT_SCENARIOS = {
    **SCENARIOS,
    "pause-in-round": lambda stage: disrupt_direct_rounds(stage, pause_until_takeover),
    "kill-in-round": lambda stage: disrupt_direct_rounds(stage, GuideSlot.replace),
    "old-relay": run_old_relay,
}
"""All scenarios of a run with direct rounds."""
