"""The scenarios of one service. A new one is an entry of `SCENARIOS`."""

from __future__ import annotations

import asyncio
import signal
import time
from collections.abc import AsyncIterator, Iterator, Sequence
from contextlib import AbstractContextManager, asynccontextmanager, closing, contextmanager
from functools import partial

from aiokafka import AIOKafkaProducer

from tests.faults.timing import holds_within, pace
from tests.faults.torture.brokers import find_leaders, wait_until_in_sync
from tests.faults.torture.contention.probe import ContentionProbe
from tests.faults.torture.network import OnRequest, Rule
from tests.faults.torture.soak.checker import RECOVERY_BOUND, RETRY_BOUND
from tests.faults.torture.soak.environment import LOG, SoakSlot, black_holed, disconnected
from tests.faults.torture.soak.layout import Scenario
from tests.faults.torture.soak.model import ACCOUNTS, LEDGER, TOPIC, Configure, Request
from tests.faults.torture.soak.order_faults import (
    HELD_ORDERS,
    PARKED_ORDERS,
    missing_migration,
    read_only,
)
from tests.faults.torture.soak.overview import IN_DOUBT, Expectation
from tests.faults.torture.soak.single.clone import restore_and_clone
from tests.faults.torture.soak.single.environment import (
    OLDEST_ROLE,
    REPORTS,
    SingleEnvironment,
)
from tests.faults.torture.soak.single.surge import fail_over_in_surge, send_surge
from tests.faults.torture.soak.single.workload import SingleWorkload
from tests.faults.torture.soak.workload import CYCLE_SECONDS
from tests.support.waiting import PATIENCE, until

BACKLOG = 300
LOGIN_SECONDS = 1.5
PROXY_RESTART_SECONDS = 2.0
LOG_RESTART_SECONDS = 8.0
"""Longer than a transaction's timeout, so that none can wait for the log to return."""
HOLD_SECONDS = 12.0
HELD_CLICKS = 5
CHECKOUTS = 20
BUSY_SECONDS = 0.15
"""The duration of an overloaded event loop's iteration, which still lets heartbeats through."""
SILENT_BROKER = {"event": 2 * 15 + RECOVERY_BOUND}
"""aiokafka can wait for `request_timeout_ms` twice: in a fetch, and then in a reconnect."""
SILENT_HOLDER = {"limit": 30 + RECOVERY_BOUND}
"""The manual lets a silent process keep its share of a limit for 30 seconds."""


async def isolate_oldest(stage: SingleEnvironment, *, may_lose_sagas: bool) -> None:
    """Send the oldest processes no more requests, and start the process that will crash."""
    await stage.victim.launch()
    for slot in stage.oldest:
        slot.is_serving = False
        if may_lose_sagas:
            stage.round.interrupted.add(slot.name)


@asynccontextmanager
async def under_contention(
    stage: SingleEnvironment, fault: AbstractContextManager[None]
) -> AsyncIterator[None]:
    """Begin a fault while the holder has contended rows and running steps, and watch them."""
    loop = asyncio.get_running_loop()

    def request(prefix: str) -> None:
        loop.call_soon_threadsafe(stage.holder.send, Request("hold", prefix))

    with closing(ContentionProbe(stage.databases[LEDGER].url, stage.holder.name)) as probe:
        stage.round.contention = probe.evidence
        await asyncio.to_thread(probe.prepare, request)
        with fault:
            async with asyncio.TaskGroup() as group:
                group.create_task(asyncio.to_thread(probe.watch))
                yield


@contextmanager
def suspended(slots: Sequence[SoakSlot]) -> Iterator[None]:
    for slot in slots:
        slot.signal(signal.SIGSTOP)
    yield
    for slot in slots:
        slot.signal(signal.SIGCONT)


@asynccontextmanager
async def outdated_password(stage: SingleEnvironment) -> AsyncIterator[None]:
    """Leave the oldest processes only their heartbeat connections, as after an idle period."""
    await isolate_oldest(stage, may_lose_sagas=True)
    sessions = f"FROM pg_stat_activity WHERE usename = '{OLDEST_ROLE}'"
    is_heartbeat = f"query LIKE '%{b'member'.hex()}%'"
    heartbeat_pids: set[int] = set()

    async def has_seen_all() -> bool:
        # The server shows only a session's last statement, which is not always a heartbeat.
        rows = await stage.query(f"SELECT pid {sessions} AND {is_heartbeat}")
        heartbeat_pids.update(pid for (pid,) in rows)
        return len(heartbeat_pids) >= len(stage.oldest)

    assert await holds_within(has_seen_all, PATIENCE), f"heartbeats only in {heartbeat_pids}"
    kept = ", ".join(map(str, heartbeat_pids))
    await stage.query(f"ALTER ROLE {OLDEST_ROLE} PASSWORD 'rotated'")
    await stage.query(f"SELECT pg_terminate_backend(pid) {sessions} AND pid NOT IN ({kept})")
    yield
    password = stage.databases[ACCOUNTS].server.password
    await stage.query(f"ALTER ROLE {OLDEST_ROLE} PASSWORD '{password}'")


@asynccontextmanager
async def unreachable_log(stage: SingleEnvironment) -> AsyncIterator[None]:
    await isolate_oldest(stage, may_lose_sagas=True)
    stage.is_reordered = True
    async with under_contention(stage, disconnected(stage.oldest, LOG)):
        yield


@asynccontextmanager
async def missing_payload_key(stage: SingleEnvironment) -> AsyncIterator[None]:
    """Rotate the key, and give the oldest processes the new one only afterwards."""
    stage.key_version += 1
    for slot in stage.healthy:
        slot.send(Configure(key_version=stage.key_version))
    await isolate_oldest(stage, may_lose_sagas=False)
    yield
    for slot in stage.oldest:
        slot.send(Configure(key_version=stage.key_version))


@asynccontextmanager
async def unreachable_database(stage: SingleEnvironment) -> AsyncIterator[None]:
    await isolate_oldest(stage, may_lose_sagas=False)
    # A reset would release the holder's locks at once.
    async with under_contention(stage, black_holed(stage.holder, LEDGER)):
        with disconnected([slot for slot in stage.oldest if slot is not stage.holder], LEDGER):
            yield


@asynccontextmanager
async def overload(stage: SingleEnvironment) -> AsyncIterator[None]:
    await isolate_oldest(stage, may_lose_sagas=True)
    for slot in stage.oldest:
        stage.round.slowed.add(slot.name)
        slot.send(Configure(busy_seconds=BUSY_SECONDS))
    yield
    for slot in stage.oldest:
        slot.send(Configure(busy_seconds=0.0))


@asynccontextmanager
async def pause(stage: SingleEnvironment) -> AsyncIterator[None]:
    await isolate_oldest(stage, may_lose_sagas=True)
    stage.is_reordered = True
    async with under_contention(stage, suspended(stage.oldest)):
        yield


@asynccontextmanager
async def slow_login(stage: SingleEnvironment) -> AsyncIterator[None]:
    """Reset all connections to the log, and delay each new one."""
    for slot in stage.permanent:
        slot.networks[LOG].connect_delay = LOGIN_SECONDS
        slot.networks[LOG].cut()
    yield
    for slot in stage.permanent:
        slot.networks[LOG].connect_delay = 0.0


@asynccontextmanager
async def old_snapshot(stage: SingleEnvironment) -> AsyncIterator[None]:
    async with await stage.databases[ACCOUNTS].session() as session:
        await session.execute("BEGIN ISOLATION LEVEL REPEATABLE READ READ ONLY; SELECT 1")
        yield


@asynccontextmanager
async def short_key_retention(stage: SingleEnvironment) -> AsyncIterator[None]:
    """Add a process that keeps keys for a second. It has its own participant, so it sweeps."""
    stage.guest.key_retention = 1.0
    stage.guest.extra_participant = REPORTS
    await stage.guest.launch()
    yield
    await stage.guest.stop(signal.SIGTERM)


@asynccontextmanager
async def broker_outage(stage: SingleEnvironment) -> AsyncIterator[None]:
    """Bring back the broker that the scenario's event takes away."""
    yield
    stage.brokers.resume()
    await asyncio.to_thread(stage.brokers.start)
    await wait_until_in_sync(stage.brokers)


async def crash(workload: SingleWorkload) -> None:
    """Kill a healthy process in a saga's step, and between a decision and the ledger's commit.

    It is not replaced, because a starting process would recover its work.
    """
    victim = workload.stage.victim
    saga = workload.submit("crashed-saga", victim)
    await workload.wait_for_calls([saga])
    rule = Rule(b"COMMIT PREPARED", OnRequest.LOSE_REQUEST)
    victim.networks[LEDGER].rules.append(rule)
    transfer = workload.submit("crashed-transfer", victim)
    async with asyncio.timeout(PATIENCE):
        await rule.fired.wait()
    for name in (saga, transfer):
        workload.stage.round.work[name].started = time.monotonic()
        workload.stage.round.work[name].awaits_response = False
    with disconnected([victim], LEDGER):
        await victim.stop(signal.SIGKILL)
    await workload.wait_for_work([saga, transfer])
    if contention := workload.stage.round.contention:
        await until(lambda: contention.is_settled)  # under load, and before the daemon returns


async def restart_proxy(workload: SingleWorkload) -> None:
    """Disconnect some processes from the log in a running step, while the others watch."""
    slots = [*workload.stage.oldest[2:], workload.stage.healthy[0]]
    sagas = [workload.submit("slow-saga", slot) for slot in slots]
    await workload.wait_for_calls(sagas)
    with disconnected(slots, LOG):
        await pace(PROXY_RESTART_SECONDS)
    await workload.wait_for_work(sagas)


async def restart_in_turn(workload: SingleWorkload) -> None:
    """Replace all processes but the first, in which a slow leak can then accumulate."""
    for slot in workload.stage.permanent[1:]:
        await slot.restart()


async def enqueue_backlog(workload: SingleWorkload) -> None:
    await workload.wait_for_work([workload.submit("backlog") for _ in range(BACKLOG)])


async def deploy_under_backlog(workload: SingleWorkload) -> None:
    """Replace processes that have more synchronous steps than they can run in `drain_timeout`."""
    mails = [workload.submit("mail") for _ in range(BACKLOG)]
    await workload.wait_for_responses(mails)
    await restart_in_turn(workload)
    await workload.wait_for_work(mails)


async def kill_broker(workload: SingleWorkload) -> None:
    leaders = await find_leaders(workload.stage.brokers, TOPIC)
    await asyncio.to_thread(workload.random.choice(leaders).kill)


async def silence_broker(workload: SingleWorkload) -> None:
    leaders = await find_leaders(workload.stage.brokers, TOPIC)
    await asyncio.to_thread(workload.random.choice(leaders).pause)


async def send_to_leaderless_topic(workload: SingleWorkload) -> None:
    """Stop the minor topic's only broker, and put its records among the others in the outbox."""
    stage = workload.stage
    sender = stage.oldest[0]
    await workload.wait_for_work([workload.submit("click", sender)])  # the relay caches its leader
    await asyncio.to_thread(stage.minor_broker.stop)
    for _ in range(HELD_CLICKS):
        click = workload.submit("click", sender)
        stage.round.work[click].is_affected = True
        workload.submit("event", sender)
        await workload.wait_for_responses([click])
        await pace(CYCLE_SECONDS)


async def restart_log(workload: SingleWorkload) -> None:
    """Restart the log's server while the consumer has a record. Bounds count from its return."""
    stage = workload.stage
    async with (
        AIOKafkaProducer(bootstrap_servers=stage.brokers.bootstrap_servers, acks="all") as producer,
        stage.log_stopped(),
    ):
        await producer.send_and_wait(TOPIC, workload.expect("foreign-event").encode())
        await asyncio.gather(pace(LOG_RESTART_SECONDS), workload.wait_for_cause())
    workload.restart_bounds()


async def stop_workers(workload: SingleWorkload) -> None:
    """Leave no process for the schedule and the queue.

    The oldest are only suspended, so that a slow leak can still accumulate in them.
    """
    stage = workload.stage
    await asyncio.gather(*(slot.stop(signal.SIGTERM) for slot in stage.healthy))
    sagas = [workload.submit("delayed-saga", slot) for slot in stage.oldest]
    await workload.wait_for_responses(sagas)
    for slot in stage.oldest:
        stage.round.note_stop(slot.name, signal.SIGSTOP)
        slot.signal(signal.SIGSTOP)
    await workload.wait_for_cause()
    workload.restart_bounds()
    for slot in stage.oldest:
        slot.signal(signal.SIGCONT)
    await asyncio.gather(*(slot.restart() for slot in stage.healthy))
    stage.is_reordered = True


async def kill_relay(workload: SingleWorkload) -> None:
    relay = workload.stage.healthy[0]
    await relay.stop(signal.SIGKILL)
    await workload.wait_for_responses([workload.submit("event", workload.stage.oldest[0])])
    await workload.wait_for_cause()
    workload.restart_bounds()
    await relay.restart()


async def break_step(workload: SingleWorkload) -> None:
    """Let a step raise an undeclared error in every saga of one function, and then in none."""
    await workload.wait_for_work([workload.submit("broken-checkout") for _ in range(CHECKOUTS)])
    await workload.wait_for_cause()
    await workload.wait_for_work([workload.submit("checkout") for _ in range(CHECKOUTS)])


async def open_purchases(workload: SingleWorkload) -> None:
    """Start orders, and return while they sleep after their first step."""
    stage = workload.stage
    stage.round.held_orders = [workload.submit("purchase") for _ in range(HELD_ORDERS)]

    async def are_open() -> bool:
        rows = await stage.query("SELECT work FROM effect WHERE name = 'opened'")
        return {work for (work,) in rows}.issuperset(stage.round.held_orders)

    await until(are_open)


async def make_read_only(database: str, workload: SingleWorkload) -> None:
    """Reject writes while orders are open and a record arrives. Bounds count from the end."""
    stage = workload.stage
    stage.round.has_log_outage = database == ACCOUNTS and stage.etcd is None
    await open_purchases(workload)
    async with (
        read_only(database, stage),
        AIOKafkaProducer(bootstrap_servers=stage.brokers.bootstrap_servers, acks="all") as producer,
    ):
        await producer.send_and_wait(TOPIC, workload.expect("foreign-event").encode())
        await pace(HOLD_SECONDS)
        await workload.wait_for_cause()
    workload.restart_bounds()


async def migrate_late(workload: SingleWorkload) -> None:
    """Run orders whose last step lacks a table. Only their bounds count from the fix."""
    evidence = workload.stage.round
    async with missing_migration(LEDGER, workload.stage):
        await open_purchases(workload)
        await pace(HOLD_SECONDS)
        await workload.wait_for_cause()
    for order in evidence.held_orders:
        evidence.work[order].started = time.monotonic()


def expect_failing_members(problem: str) -> Expectation:
    return Expectation([f"member failing: .*{problem}"])


LATE_OUTBOX = Expectation(["outbox overdue: .*events"])
BROKER_FAILOVER = Expectation(effects=["participant away: events", IN_DOUBT])
"""Transactions cannot be listed or committed until the cluster has removed the broker."""
UNWRITABLE_TOPIC = Expectation(LATE_OUTBOX.causes, BROKER_FAILOVER.effects)
NO_WORKERS = Expectation(
    # The alert names only the oldest work, which may be an interrupted saga of the schedule.
    ["schedule overdue: .*subscription", "sagas overdue: .*(order|and 1 more)", "no worker"]
)
STEP_BUG = Expectation(
    [f"step error: .*price.*checkout.*KeyError.* {CHECKOUTS} sagas"], ["step error: .*price"]
)
LOG_OUTAGE = Expectation(
    causes=["not looking: .*(postgresql|etcd)"],
    effects=[
        "not looking",
        f"participant away: {ACCOUNTS}",
        "commits stalled",
        IN_DOUBT,
        # Listing an open Kafka transaction reads the assignment of its id from the log.
        "participant away: events .*(scan_timeout|postgresql|etcd)",
    ],
    lingering=["frequent aborts", "unknown outcomes"],
)
READ_ONLY_LEDGER = Expectation(
    [f"member failing: .*{LEDGER} is read-only"], lingering=["frequent aborts"]
)
READ_ONLY_ACCOUNTS = Expectation(
    effects=[f"member failing: .*{ACCOUNTS} is read-only"], lingering=["frequent aborts"]
)
"""The alert is optional, because a read-only log accepts no heartbeat that could report it."""
RESUMED_HOLDER = Expectation(effects=["commits stalled"])
"""Its first heartbeat may count the overdue transactions that it has not aborted yet."""
HELD_COMMIT = Expectation(effects=[IN_DOUBT])
SURGE = Expectation(["overloaded: .*rejected"], lingering=["overloaded", "frequent aborts"])
SURGE_WITH_FAILOVER = Expectation(
    SURGE.causes,
    effects=[*LOG_OUTAGE.effects, *READ_ONLY_ACCOUNTS.effects],
    lingering=[*SURGE.lingering, *LOG_OUTAGE.lingering],
)
RETRIED_STEPS = dict.fromkeys(("purchase", "saga", "limit", "schedule"), RETRY_BOUND)

SCENARIOS = {
    "outdated-password": Scenario(
        outdated_password,
        crash,
        logs=["postgresql"],
        overview=expect_failing_members("decision log"),
    ),
    "missing-payload-key": Scenario(
        missing_payload_key, crash, overview=expect_failing_members("cannot be decoded")
    ),
    "unreachable-database": Scenario(
        unreachable_database, crash, overview=expect_failing_members(f"{LEDGER} cannot be reached")
    ),
    "overloaded": Scenario(overload, crash, overview=expect_failing_members("takes over")),
    "unreachable-log": Scenario(unreachable_log, crash, bounds=SILENT_HOLDER),
    "paused": Scenario(pause, crash, bounds=SILENT_HOLDER, overview=RESUMED_HOLDER),
    "slow-login": Scenario(slow_login),
    "proxy-restart": Scenario(event=restart_proxy),
    "old-snapshot": Scenario(old_snapshot, seconds=24, logs=["postgresql"]),
    "short-key-retention": Scenario(short_key_retention, seconds=26),
    "rolling-restart": Scenario(event=restart_in_turn),
    "backlog": Scenario(event=enqueue_backlog),
    "deploy-under-backlog": Scenario(event=deploy_under_backlog),
    "dead-broker": Scenario(broker_outage, kill_broker, seconds=20, overview=BROKER_FAILOVER),
    "silent-broker": Scenario(
        broker_outage, silence_broker, seconds=20, bounds=SILENT_BROKER, overview=BROKER_FAILOVER
    ),
    "unwritable-topic": Scenario(
        broker_outage, send_to_leaderless_topic, seconds=20, overview=UNWRITABLE_TOPIC
    ),
    "log-restart": Scenario(event=restart_log, seconds=20, overview=LOG_OUTAGE),
    "dead-workers": Scenario(outage=stop_workers, seconds=5, overview=NO_WORKERS),
    "dead-relay": Scenario(outage=kill_relay, seconds=5, overview=LATE_OUTBOX),
    "step-bug": Scenario(outage=break_step, seconds=5, overview=STEP_BUG),
    "read-only-server": Scenario(
        event=partial(make_read_only, LEDGER),
        bounds={"purchase": RETRY_BOUND},
        overview=READ_ONLY_LEDGER,
    ),
    "read-only-outbox": Scenario(
        event=partial(make_read_only, ACCOUNTS), bounds=RETRIED_STEPS, overview=READ_ONLY_ACCOUNTS
    ),
    "bad-deploy": Scenario(event=migrate_late, overview=PARKED_ORDERS),
    "clone": Scenario(event=restore_and_clone, logs=["postgresql"], overview=HELD_COMMIT),
    "surge": Scenario(event=send_surge, overview=SURGE),
    "surge-failover": Scenario(
        event=fail_over_in_surge,
        bounds=RETRIED_STEPS,
        logs=["postgresql"],
        overview=SURGE_WITH_FAILOVER,
    ),
}
