"""The kinds of fault. Each one disrupts the environment and heals it before it returns.

Waits end early when the run heals. A fault returns a description for the fault log, which also says
if it could not be applied.
"""

from __future__ import annotations

import asyncio
import fcntl
import os
import random
import signal
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import AsyncExitStack, asynccontextmanager, suppress

import psycopg

from syncpoint.participants.kafka.embedded import Broker
from tests.faults.torture.brokers import wait_until_in_sync
from tests.faults.torture.commit_races import slow_flushes
from tests.faults.torture.databases import PostgreSQLDatabase
from tests.faults.torture.environment import TortureEnvironment
from tests.faults.torture.model import DATABASES, POSTGRESQL_STORE
from tests.faults.torture.network import Network, OnRequest, Rule
from tests.faults.torture.slots import ClientSlot, Slot

MAX_SLOTS_TO_FILL = 1000


class FaultContext:
    """A fault's environment, random generator and maximum duration in seconds."""

    def __init__(
        self, stage: TortureEnvironment, draw: random.Random, seconds: float, healing: asyncio.Event
    ) -> None:
        self.stage = stage
        self.draw = draw
        self.seconds = seconds
        self.healing = healing

    async def wait(self, seconds: float | None = None, event: asyncio.Event | None = None) -> bool:
        """Wait for a timeout, the healing or `event`. Return whether the event was set."""
        waits = [asyncio.ensure_future((event or self.healing).wait())]
        if event is not None:
            waits.append(asyncio.ensure_future(self.healing.wait()))
        seconds = self.seconds if seconds is None else seconds
        try:
            await asyncio.wait(waits, timeout=seconds, return_when=asyncio.FIRST_COMPLETED)
        finally:
            for waiter in waits:
                waiter.cancel()
        return event is not None and event.is_set()

    def server(self) -> int:
        return self.draw.randrange(len(DATABASES))

    def slot(self) -> ClientSlot:
        return self.draw.choice(self.stage.slots)


Kind = Callable[[FaultContext], Awaitable[str]]
KINDS: dict[str, Kind] = {}
BROKER_FAULTS = ("kill broker", "restart broker", "pause broker")
SWITCHOVER = "switch over"
MYSQL_FAULTS = ("disrupt XA statements", SWITCHOVER)
SLOW_FLUSHES = "slow log flushes"


def kind(name: str) -> Callable[[Kind], Kind]:
    def add(do: Kind) -> Kind:
        KINDS[name] = do
        return do

    return add


# Client processes.


@kind("kill client")
async def kill_client(scene: FaultContext) -> str:
    return await kill(scene.slot())


async def kill(slot: Slot) -> str:
    async with slot.lock:
        return slot.name if slot.signal(signal.SIGKILL) else "it had just gone"


@kind("kill clients together")
async def kill_clients(scene: FaultContext) -> str:
    """Kill half of the clients at once, as if their machine failed but the log survived."""
    count = max(1, len(scene.stage.slots) // 2)
    slots = sorted(scene.draw.sample(scene.stage.slots, count), key=lambda slot: slot.number)
    async with AsyncExitStack() as stack:
        for slot in slots:
            await stack.enter_async_context(slot.lock)
        return ", ".join(slot.name for slot in slots if slot.signal(signal.SIGKILL))


@kind("stop client")
async def stop_client(scene: FaultContext) -> str:
    """Stop a client gracefully with SIGTERM, as a deployment does."""
    slot = scene.slot()
    async with slot.lock:
        return slot.name if slot.signal(signal.SIGTERM) else "it had just gone"


@kind("pause client")
async def pause_client(scene: FaultContext) -> str:
    return await pause(scene, scene.slot())


async def pause(context: FaultContext, slot: Slot) -> str:
    async with slot.lock:
        name = slot.name
        if not slot.signal(signal.SIGSTOP):
            return "it had just gone"
        try:
            await context.wait()
        finally:
            slot.signal(signal.SIGCONT)
        return name


# Servers.


async def _down(context: FaultContext, how: str) -> str:
    number = context.server()
    database = context.stage.databases[number]
    async with context.stage.server_locks[number]:
        try:
            await asyncio.to_thread(database.stop, how)
            await context.wait(context.seconds / 3)
        finally:
            await asyncio.to_thread(database.server.start)
    return f"{DATABASES[number]}, {how}"


@kind("kill server")
async def kill_server(scene: FaultContext) -> str:
    return await _down(scene, "kill")


@kind("restart server")
async def restart_server(scene: FaultContext) -> str:
    return await _down(scene, scene.draw.choice(("fast", "immediate")))


@kind("pause server")
async def pause_server(scene: FaultContext) -> str:
    number = scene.server()
    async with scene.stage.server_locks[number]:
        with scene.stage.databases[number].paused():
            await scene.wait(scene.seconds / 2)
    return DATABASES[number]


@kind("terminate backends")
async def terminate_backends(scene: FaultContext) -> str:
    number = scene.server()
    share = scene.draw.choice((0.1, 0.5, 1.0))
    count = await scene.stage.databases[number].end_sessions(share, scene.draw)
    return f"{DATABASES[number]}, {count} sessions"


@kind("no prepared slots")
async def no_prepared_slots(scene: FaultContext) -> str:
    """Fill `max_prepared_transactions` with unrelated transactions. MySQL has no such limit."""
    number = scene.server()
    database = scene.stage.databases[number]
    if not isinstance(database, PostgreSQLDatabase):
        number, database = 0, scene.stage.postgresql
    if not database.can_prepare:
        return f"{DATABASES[number]} has none"
    prepared: list[str] = []
    async with scene.stage.server_locks[number], await database.session() as session:
        try:
            with suppress(psycopg.errors.OutOfMemory):  # there are no more
                for count in range(MAX_SLOTS_TO_FILL):
                    await session.execute("BEGIN")
                    await session.execute("INSERT INTO planted VALUES ('exhausting')")
                    gid = f"exhausting {number} {count}"
                    await session.execute(f"PREPARE TRANSACTION '{gid}'".encode())
                    prepared.append(gid)
            await scene.wait(scene.seconds / 4)
        finally:
            for gid in prepared:
                await session.execute(f"ROLLBACK PREPARED '{gid}'".encode())
    return f"{DATABASES[number]}, {len(prepared)} slots"


@kind("locked table")
async def locked_table(scene: FaultContext) -> str:
    number = scene.server()
    async with scene.stage.databases[number].accounts_locked():
        await scene.wait(scene.seconds / 3)
    return DATABASES[number]


# The brokers, if the run has a topic.


async def _broker(context: FaultContext, down: Callable[[Broker], object], seconds: float) -> str:
    """Disrupt one broker at a time, and wait until all replicas are in sync again.

    A partition that is briefly without a leader may lose a transaction marker permanently
    (KAFKA-20734).
    """
    assert context.stage.brokers is not None
    broker = context.draw.choice(context.stage.brokers.each)
    async with context.stage.broker_lock:
        try:
            await asyncio.to_thread(down, broker)
            await context.wait(seconds)
        finally:
            broker.resume()
            await asyncio.to_thread(broker.start)
            await wait_until_in_sync(context.stage.brokers)
    return f"number {broker.number}"


@kind("kill broker")
async def kill_broker(scene: FaultContext) -> str:
    return await _broker(scene, Broker.kill, scene.seconds / 4)


@kind("restart broker")
async def restart_broker(scene: FaultContext) -> str:
    return await _broker(scene, Broker.stop, scene.seconds / 4)


@kind("pause broker")
async def pause_broker(scene: FaultContext) -> str:
    return await _broker(scene, Broker.pause, scene.seconds / 2)


# The network.


@kind("reset connections")
async def reset_connections(scene: FaultContext) -> str:
    number = scene.server()
    links = list(scene.stage.networks[number].links)
    chosen = [link for link in links if scene.draw.random() < 0.5]
    for link in chosen:
        link.cut()
    return f"{DATABASES[number]}, {len(chosen)} connections"


@kind("requests vanish")
async def requests_vanish(scene: FaultContext) -> str:
    return await _one_way(scene, "loses_requests")


@kind("answers vanish")
async def answers_vanish(scene: FaultContext) -> str:
    return await _one_way(scene, "loses_answers")


async def _one_way(context: FaultContext, which: str) -> str:
    number = context.server()
    await lose(context, context.stage.networks[number], which)
    return DATABASES[number]


async def lose(context: FaultContext, network: Network, which: str) -> None:
    """Drop requests or responses for a while."""
    try:
        setattr(network, which, True)
        await context.wait(context.seconds / 2)
    finally:
        setattr(network, which, False)
        network.cut_broken()


async def _on_request(context: FaultContext, action: OnRequest) -> str:
    number = context.server()
    part = context.draw.choice(context.stage.databases[number].requests)
    hits = await apply_rule(context, context.stage.networks[number], part, action)
    return f"{DATABASES[number]}, {hits} of {part.decode()}"


async def apply_rule(
    context: FaultContext, network: Network, part: bytes, action: OnRequest
) -> int:
    """Apply a fault to a few requests that contain `part`, and return their number."""
    hits = 0
    for _ in range(context.draw.randint(1, 4)):
        rule = Rule(part, action, late=context.draw.uniform(0.1, context.seconds / 3))
        network.rules.append(rule)
        try:
            hits += await context.wait(2.0, rule.fired)
        finally:
            if rule in network.rules:
                network.rules.remove(rule)
    return hits


@kind("lose request")
async def lose_request(scene: FaultContext) -> str:
    return await _on_request(scene, OnRequest.LOSE_REQUEST)


@kind("lose answer")
async def lose_answer(scene: FaultContext) -> str:
    return await _on_request(scene, OnRequest.LOSE_ANSWER)


@kind("deliver late")
async def deliver_late(scene: FaultContext) -> str:
    return await _on_request(scene, OnRequest.DELIVER_LATE)


@kind("disrupt XA statements")
async def disrupt_xa_statements(scene: FaultContext) -> str:
    """Lose or delay each kind of XA statement, so that other sessions must finish the branches."""
    assert scene.stage.mysql is not None
    network = scene.stage.networks[scene.stage.databases.index(scene.stage.mysql)]
    hits = await asyncio.gather(
        *(
            apply_rule(scene, network, part, scene.draw.choice(list(OnRequest)))
            for part in scene.stage.mysql.requests
        )
    )
    return f"{sum(hits)} statements"


@kind(SWITCHOVER)
async def switch_over(scene: FaultContext) -> str:
    """Move the address to the promoted replica, while prepared branches wait for the log.

    The old primary stays up with its connections, and its markers become outdated.
    """
    stage, mysql = scene.stage, scene.stage.mysql
    assert mysql is not None
    number = stage.databases.index(mysql)
    async with stage.server_locks[number]:
        if mysql.server is mysql.pair.replica:
            return "no replica is left"
        async with log_held(stage):
            await scene.wait(1.0)
            await asyncio.to_thread(mysql.pair.switch_over)
            mysql.server = mysql.pair.replica
            carried = len(await mysql.prepared())
        await scene.wait(scene.seconds / 10)  # the address leads to a read-only server meanwhile
        stage.networks[number].server_port = mysql.server.port
        stage.write_config()
        for daemon in stage.daemons:  # they connect past the network
            await kill(daemon)
    return f"{carried} prepared branches, with the foreign ones"


# The log, and operators.


@asynccontextmanager
async def log_held(stage: TortureEnvironment) -> AsyncIterator[None]:
    """Block all writes to the log, by holding its lock or pausing its servers."""
    if stage.replicated is not None:
        async with stage.replicated.lock:
            stage.replicated.servers.pause()
            try:
                yield
            finally:
                stage.replicated.servers.resume()
        return
    if stage.options.store == POSTGRESQL_STORE:
        async with await psycopg.AsyncConnection.connect(stage.log_database) as holding:
            await holding.execute("LOCK TABLE torture.log")
            yield
        return
    path = stage.log_path.with_name(stage.log_path.name + ".lock")
    descriptor = os.open(path, os.O_RDWR | os.O_CLOEXEC)
    try:
        await asyncio.to_thread(fcntl.flock, descriptor, fcntl.LOCK_EX)
        yield
    finally:
        os.close(descriptor)


@kind("hold the log")
async def hold_the_log(scene: FaultContext) -> str:
    """Hold the log's lock, like a process that was stopped during a write."""
    async with log_held(scene.stage):
        await scene.wait(scene.seconds / 2.5)
    return "its lock" if scene.stage.replicated is None else "all of its servers"


@kind(SLOW_FLUSHES)
async def slow_log_flushes(scene: FaultContext) -> str:
    """Slow the flushes of the first server, which holds a PostgreSQL log."""
    stage = scene.stage
    async with stage.server_locks[0], slow_flushes(stage.log_database, scene.draw) as seconds:
        await scene.wait()
    return f"by {seconds * 1000:.0f} ms"


@kind("recover beside")
async def recover_beside(scene: FaultContext) -> str:
    """Run `syncpoint recover` during the load, as an operator might."""
    code, _ = await scene.stage.command("recover", "--json")
    return f"exit {code}"
