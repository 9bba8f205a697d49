"""The cluster demo: kill a coordinator, etcd's leader and the service in turn.

The balances are verified at the end. An unexpected result ends the demo with exit code 1.
"""

from __future__ import annotations

import tempfile
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from pathlib import Path

import msgspec

from syncpoint.coordinator.commands.demo.cluster.programs import Coordinators, Service
from syncpoint.coordinator.commands.demo.cluster.watching import Watched, Watcher
from syncpoint.coordinator.commands.demo.narrator import Narrator, comparison
from syncpoint.coordinator.commands.demo.stage import Stage, set_stage
from syncpoint.coordinator.commands.demo.story import told
from syncpoint.coordinator.commands.output import results
from syncpoint.coordinator.embedded.etcd import EmbeddedEtcd
from syncpoint.coordinator.embedded.server import Server

COORDINATORS = NODES = 3
CALM_SECONDS = 3.0
STOP_SECONDS_MAX = 10.0
STOPPED_SECONDS = 0.05
"""Seconds for which the requests of a paused service may still be in flight."""


def run() -> int:
    """Run the demo; return 0 if every result was as expected, otherwise 1."""
    reporter = Narrator(results())
    return told(reporter, lambda: _tell(reporter))


class Cluster(msgspec.Struct):
    """The demo's running components and their monitor."""

    stage: Stage
    etcd: EmbeddedEtcd
    coordinators: Coordinators
    service: Service
    watcher: Watcher


def _tell(reporter: Narrator) -> None:
    reporter.title("Syncpoint: recovery by itself")
    reporter.say(
        "Three etcd nodes store the decisions, and three coordinators recover abandoned "
        "transactions. Any of them may die, and so may the service, in the middle of its "
        "transfers."
    )
    reporter.chapter("Real servers")
    with ExitStack() as stack:
        cluster = _start(reporter, stack)
        reporter.chapter("Transfers, and kill -9")
        monitor = cluster.watcher
        monitor.head()
        monitor.begin()
        monitor.watch(CALM_SECONDS)
        rows = [
            ("(baseline)", monitor.watched),
            ("a coordinator", _kill_a_coordinator(reporter, cluster)),
            ("etcd's leader", _kill_the_leader(reporter, cluster)),
            ("the service", _kill_the_service(reporter, cluster)),
        ]
        reporter.chapter("Summary of the crashes")
        _count(reporter, cluster, rows)


def _start(reporter: Narrator, stack: ExitStack) -> Cluster:
    started = time.monotonic()
    etcd = EmbeddedEtcd(NODES)
    stack.callback(etcd.close)
    starting = stack.enter_context(ThreadPoolExecutor(1)).submit(etcd.start)
    env = stack.enter_context(set_stage(with_topic=False))
    starting.result()
    directory = stack.enter_context(tempfile.TemporaryDirectory(prefix="syncpoint-demo-"))
    config = env.write_config(Path(directory), log=etcd.url())
    coordinators = stack.enter_context(Coordinators(COORDINATORS, config))
    service = stack.enter_context(Service(config))
    reporter.say(
        f"""Started two PostgreSQL {env.version} servers, {NODES} etcd, {COORDINATORS}
        coordinators (syncpoint serve) and a service in {time.monotonic() - started:.1f} s."""
    )
    for program in coordinators.each:
        reporter.good(f"coordinator {program.number}: http://{program.address}/readyz")
    reporter.say(f"Total balance of both databases: {env.expected_money:,}.")
    monitor = Watcher(reporter, env, etcd, coordinators, service)
    return Cluster(env, etcd, coordinators, service, monitor)


def _kill_a_coordinator(reporter: Narrator, cluster: Cluster) -> Watched:
    return _kill(reporter, cluster, cluster.coordinators[0], "coordinator 1", lambda: True)


def _kill_the_leader(reporter: Narrator, cluster: Cluster) -> Watched:
    leader = cluster.etcd.leader()
    before = cluster.watcher.committed

    def has_resumed() -> bool:
        return cluster.watcher.committed > before

    return _kill(reporter, cluster, leader, f"etcd number {leader.number}, the leader", has_resumed)


def _kill_the_service(reporter: Narrator, cluster: Cluster) -> Watched:
    def all_ended() -> bool:
        return cluster.stage.in_doubt()[0] == 0

    _stop_with_votes(reporter, cluster)
    return _kill(reporter, cluster, cluster.service[0], "the service", all_ended)


def _stop_with_votes(reporter: Narrator, cluster: Cluster) -> None:
    """Pause the service while it has prepared branches."""
    deadline = time.monotonic() + STOP_SECONDS_MAX
    while True:
        cluster.service.pause()
        time.sleep(STOPPED_SECONDS)
        if cluster.stage.in_doubt()[0]:
            return
        cluster.service.resume()
        reporter.expect(time.monotonic() < deadline, "no branch of the service is ever prepared")
        time.sleep(STOPPED_SECONDS)


def _kill(
    reporter: Narrator,
    cluster: Cluster,
    victim: Server,
    name: str,
    has_recovered: Callable[[], bool],
) -> Watched:
    """Kill `victim`, wait until the cluster has recovered without it, and restart it."""
    monitor = cluster.watcher
    stats = monitor.begin()
    reporter.bad(f"kill -9: {name}")
    victim.kill()
    monitor.watch(CALM_SECONDS)
    monitor.until(has_recovered, f"recovery without {name}")
    with ThreadPoolExecutor(1) as starter:
        started = starter.submit(victim.start)
        monitor.until(started.done, f"another start of {name}")
        started.result()
    reporter.good(f"started again: {name.partition(',')[0]}")
    monitor.watch(CALM_SECONDS)
    return stats


def _count(reporter: Narrator, cluster: Cluster, rows: list[tuple[str, Watched]]) -> None:
    cluster.service.stop()
    env = cluster.stage
    cluster.watcher.until(lambda: env.in_doubt()[0] == 0, "the end of the last transfers")
    snapshot = env.look()
    reporter.expect(snapshot.money == env.expected_money, f"the money is {snapshot.money:,} now")
    reporter.expect(not snapshot.branches, f"in doubt: {snapshot.branches}")
    columns = ["longest without a transfer", "longest in doubt"]
    cells: list[tuple[str, ...]] = [
        (label, f"{stats.longest_pause:.1f} s", f"{stats.longest_in_doubt:.1f} s")
        for label, stats in rows
    ]
    reporter.table(comparison("Killed with kill -9", columns, cells))
    reporter.good(
        f"{cluster.watcher.committed:,} transfers. Total balance: {snapshot.money:,}. Nothing is "
        "left in doubt. The only manual work was to restart the service."
    )
