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

from syncpoint._demo.cluster.monitor import DemoMonitor, PeriodStats
from syncpoint._demo.cluster.processes import CoordinatorProcesses, ServiceProcess
from syncpoint._demo.environment import DemoEnvironment, start_environment
from syncpoint._demo.main import run_scenario
from syncpoint._demo.output import DemoReporter, build_comparison_table
from syncpoint.coordinator.cli.output import stdout_console
from syncpoint.coordinator.embedded.etcd import EmbeddedEtcd
from syncpoint.coordinator.embedded.process import ClusterNode

COORDINATORS = NODES = 3
OBSERVATION_SECONDS = 3.0
PAUSE_TIMEOUT = 10.0
IN_FLIGHT_DELAY = 0.05
"""Seconds for which the requests of a paused service may still be in flight."""


def run() -> int:
    """Run the demo; return 0 if every result was as expected, otherwise 1."""
    reporter = DemoReporter(stdout_console())
    return run_scenario(reporter, lambda: _run_chapters(reporter))


class DemoCluster(msgspec.Struct):
    """The demo's running components and their monitor."""

    env: DemoEnvironment
    etcd: EmbeddedEtcd
    coordinators: CoordinatorProcesses
    service: ServiceProcess
    monitor: DemoMonitor


def _run_chapters(reporter: DemoReporter) -> None:
    reporter.title("Syncpoint: recovery by itself")
    reporter.paragraph(
        "Three etcd nodes store the decisions, and three coordinators recover abandoned "
        "transactions. Any of them may die, and so may the service, in the middle of its "
        "transfers."
    )
    reporter.chapter("Real servers")
    with ExitStack() as stack:
        cluster = _start_cluster(reporter, stack)
        reporter.chapter("Transfers, and kill -9")
        monitor = cluster.monitor
        monitor.print_header()
        monitor.start_period()
        monitor.watch(OBSERVATION_SECONDS)
        rows = [
            ("(baseline)", monitor.stats),
            ("a coordinator", _kill_coordinator(reporter, cluster)),
            ("etcd's leader", _kill_etcd_leader(reporter, cluster)),
            ("the service", _kill_service(reporter, cluster)),
        ]
        reporter.chapter("Summary of the crashes")
        _print_summary(reporter, cluster, rows)


def _start_cluster(reporter: DemoReporter, stack: ExitStack) -> DemoCluster:
    started = time.monotonic()
    etcd = EmbeddedEtcd(NODES)
    stack.callback(etcd.close)
    starting = stack.enter_context(ThreadPoolExecutor(1)).submit(etcd.start)
    env = stack.enter_context(start_environment(with_topic=False))
    starting.result()
    directory = stack.enter_context(tempfile.TemporaryDirectory(prefix="syncpoint-demo-"))
    config = env.write_config(Path(directory), log=etcd.url())
    coordinators = stack.enter_context(CoordinatorProcesses(COORDINATORS, config))
    service = stack.enter_context(ServiceProcess(config))
    reporter.paragraph(
        f"""Started two PostgreSQL {env.version} servers, {NODES} etcd, {COORDINATORS}
        coordinators (syncpoint serve) and a service in {time.monotonic() - started:.1f} s."""
    )
    for program in coordinators.each:
        reporter.success(f"coordinator {program.number}: http://{program.address}/readyz")
    reporter.paragraph(f"Total balance of both databases: {env.expected_money:,}.")
    monitor = DemoMonitor(reporter, env, etcd, coordinators, service)
    return DemoCluster(env, etcd, coordinators, service, monitor)


def _kill_coordinator(reporter: DemoReporter, cluster: DemoCluster) -> PeriodStats:
    return _kill_and_restart(
        reporter, cluster, cluster.coordinators[0], "coordinator 1", lambda: True
    )


def _kill_etcd_leader(reporter: DemoReporter, cluster: DemoCluster) -> PeriodStats:
    leader = cluster.etcd.leader()
    before = cluster.monitor.committed

    def has_resumed() -> bool:
        return cluster.monitor.committed > before

    return _kill_and_restart(
        reporter, cluster, leader, f"etcd number {leader.number}, the leader", has_resumed
    )


def _kill_service(reporter: DemoReporter, cluster: DemoCluster) -> PeriodStats:
    def all_ended() -> bool:
        return cluster.env.in_doubt()[0] == 0

    _pause_while_prepared(reporter, cluster)
    return _kill_and_restart(reporter, cluster, cluster.service[0], "the service", all_ended)


def _pause_while_prepared(reporter: DemoReporter, cluster: DemoCluster) -> None:
    """Pause the service while it has prepared branches."""
    deadline = time.monotonic() + PAUSE_TIMEOUT
    while True:
        cluster.service.pause()
        time.sleep(IN_FLIGHT_DELAY)
        if cluster.env.in_doubt()[0]:
            return
        cluster.service.resume()
        reporter.expect(time.monotonic() < deadline, "no branch of the service is ever prepared")
        time.sleep(IN_FLIGHT_DELAY)


def _kill_and_restart(
    reporter: DemoReporter,
    cluster: DemoCluster,
    victim: ClusterNode,
    name: str,
    has_recovered: Callable[[], bool],
) -> PeriodStats:
    """Kill `victim`, wait until the cluster has recovered without it, and restart it."""
    monitor = cluster.monitor
    stats = monitor.start_period()
    reporter.failure(f"kill -9: {name}")
    victim.kill()
    monitor.watch(OBSERVATION_SECONDS)
    monitor.watch_until(has_recovered, f"recovery without {name}")
    with ThreadPoolExecutor(1) as starter:
        started = starter.submit(victim.start)
        monitor.watch_until(started.done, f"another start of {name}")
        started.result()
    reporter.success(f"started again: {name.partition(',')[0]}")
    monitor.watch(OBSERVATION_SECONDS)
    return stats


def _print_summary(
    reporter: DemoReporter, cluster: DemoCluster, rows: list[tuple[str, PeriodStats]]
) -> None:
    cluster.service.stop()
    env = cluster.env
    cluster.monitor.watch_until(lambda: env.in_doubt()[0] == 0, "the end of the last transfers")
    snapshot = env.snapshot()
    reporter.expect(snapshot.money == env.expected_money, f"the money is {snapshot.money:,} now")
    reporter.expect(not snapshot.branches, f"in doubt: {snapshot.branches}")
    columns = ["longest without a transfer", "longest in doubt"]
    cells: list[tuple[str, ...]] = [
        (label, f"{stats.longest_pause:.1f} s", f"{stats.longest_in_doubt:.1f} s")
        for label, stats in rows
    ]
    reporter.table(build_comparison_table("Killed with kill -9", columns, cells))
    reporter.success(
        f"{cluster.monitor.committed:,} transfers. Total balance: {snapshot.money:,}. Nothing is "
        "left in doubt. The only manual work was to restart the service."
    )
