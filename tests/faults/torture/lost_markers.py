"""A fault in which the brokers time a direct round out while its partitions have no leader.

Kafka 4.4 then loses the abort's markers (KAFKA-20734), and consumers wait until recovery has
written them. The fault acknowledges that incident, as an operator would.
"""

from __future__ import annotations

import asyncio
import time
from contextlib import suppress
from functools import partial

from syncpoint.coordinator.errors import LogUnavailable
from syncpoint.coordinator.log import open_log
from syncpoint.coordinator.log.incidents import is_repaired
from syncpoint.coordinator.model import Xid
from syncpoint.participants.kafka.client.cluster import KafkaUnavailable, TopicPartition
from syncpoint.participants.kafka.diagnostics.hanging import find_hanging_transactions
from syncpoint.participants.kafka.embedded import Broker
from syncpoint.participants.kafka.outbox.outbox import LOCK
from syncpoint.participants.kafka.relay.direct_protocol import RoundProducer
from tests.faults.timing import holds_within
from tests.faults.torture.brokers import assign_replicas, wait_until_in_sync
from tests.faults.torture.direct_rounds import hold_direct_round
from tests.faults.torture.environment import PARTITIONS, TortureEnvironment
from tests.faults.torture.faults import FaultContext, kill
from tests.faults.torture.model import EVENTS, MARKER_LOST, TOPIC
from tests.support.participants.kafka.direct import INTENT
from tests.support.participants.kafka.sending import open_cluster
from tests.support.waiting import PATIENCE, until

MAX_ATTEMPTS = 3
"""No round may come, or its timeout may expire before the broker has stopped."""
DETECTION_SECONDS = 10.0


async def time_out_without_leader(scene: FaultContext) -> str:
    """Leave the topic with one replica, and stop its broker after killing an open round's owner."""
    stage = scene.stage
    assert stage.brokers is not None
    leader = scene.draw.choice(stage.brokers.each)
    async with stage.broker_lock:
        await assign_replicas(stage.brokers, TOPIC, [leader])
        try:
            for _ in range(MAX_ATTEMPTS):
                try:
                    await _stop_until_timeout(stage, leader)
                finally:
                    await asyncio.to_thread(leader.start)
                    await wait_until_in_sync(stage.brokers)
                if await holds_within(partial(_is_lost, stage, leader), DETECTION_SECONDS):
                    return f"{MARKER_LOST}, and {await _wait_for_repair(stage)}"
        finally:
            await assign_replicas(stage.brokers, TOPIC, stage.brokers.each)
    return "no marker was lost"


async def _stop_until_timeout(stage: TortureEnvironment, leader: Broker) -> None:
    async with stage.round_lock, hold_direct_round(stage.folder, "commit:before") as name:
        if name is None:
            return
        async with await stage.postgresql.session() as session, session.transaction():

            async def has_relay_lock() -> bool:
                cursor = await session.execute(LOCK, {"participant": EVENTS})
                return await cursor.fetchone() == (True,)

            await until(has_relay_lock)  # or another relay would abort the round in time
            intents = await (await session.execute(INTENT)).fetchall()
            for slot in stage.slots:
                if slot.name == name:
                    await kill(slot)
            await asyncio.to_thread(leader.stop)
        for (key,) in intents:
            await until(partial(_is_aborted, stage, RoundProducer.decode(key)))


async def _is_aborted(stage: TortureEnvironment, producer: RoundProducer) -> bool:
    assert stage.brokers is not None
    with suppress(KafkaUnavailable):
        async with open_cluster(stage.brokers.bootstrap_servers) as cluster:
            description = await cluster.describe(producer.transactional_id)
        return description is not None and description.state.endswith("Abort")
    return False


async def _is_lost(stage: TortureEnvironment, leader: Broker) -> bool:
    assert stage.brokers is not None
    leaders = {TopicPartition(TOPIC, number): leader.number for number in range(PARTITIONS)}
    numbers = [broker.number for broker in stage.brokers.each]
    with suppress(KafkaUnavailable):
        async with open_cluster(stage.brokers.bootstrap_servers) as cluster:
            if await find_hanging_transactions(cluster.request, leaders, numbers):
                return True
    return bool(await _list_repaired(stage))


async def _wait_for_repair(stage: TortureEnvironment) -> str:
    started = time.monotonic()
    repairer = "background recovery"
    if not await holds_within(partial(_list_repaired, stage), PATIENCE):
        repairer = "`syncpoint recover`"  # other faults can keep restarting the background job
        await until(partial(_recover, stage))
    seconds = time.monotonic() - started
    for xid in await until(partial(_list_repaired, stage)):
        await until(partial(_forget, stage, xid))
    return f"consumers waited {seconds:.0f} s for {repairer}"


async def _recover(stage: TortureEnvironment) -> bool:
    await stage.command("recover")
    return bool(await _list_repaired(stage))


async def _forget(stage: TortureEnvironment, xid: Xid) -> bool:
    code, _ = await stage.command("forget", xid.transaction, "--reason", "repaired")
    return code == 0


async def _list_repaired(stage: TortureEnvironment) -> list[Xid]:
    """Return the branches whose markers recovery has written, or none while the log is down."""
    log, _ = open_log(stage.log_past_the_network)
    try:
        await log.open()
        incidents = await log.incidents()
    except LogUnavailable:
        return []
    finally:
        await log.close()
    return [xid for each in incidents if is_repaired(each) and (xid := Xid.parse(each.gid))]
