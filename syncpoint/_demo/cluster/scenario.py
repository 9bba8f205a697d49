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
from rich.text import Text

from syncpoint._console import stdout_console
from syncpoint._demo.environment import DemoEnvironment, start_environment
from syncpoint._demo.main import run_scenario
from syncpoint._demo.output import INDENT, DemoReporter, build_comparison_table
from syncpoint._demo.processes import CoordinatorProcesses, ServiceProcess
from syncpoint.coordinator.embedded.etcd import EmbeddedEtcd
from syncpoint.coordinator.embedded.process import ClusterNode

# Live status, printed as one table row per second

POLL_INTERVAL = 0.1
ROW_INTERVAL = 1.0
WAIT_TIMEOUT = 60.0
_COLUMNS = "{:>9}  {:<13} {:<12} {:>9}  {:>9}"


class PeriodStats(msgspec.Struct):
    """Worst values observed during one period, in seconds."""

    longest_pause: float = 0.0
    """The longest time without a commit."""
    longest_in_doubt: float = 0.0
    """The greatest age of a prepared branch."""


class DemoMonitor:
    """Polls the cluster ten times per second while `watch` or `watch_until` runs."""

    def __init__(
        self,
        reporter: DemoReporter,
        env: DemoEnvironment,
        etcd: EmbeddedEtcd,
        coordinators: CoordinatorProcesses,
        service: ServiceProcess,
    ) -> None:
        self.stats = PeriodStats()
        self.committed = 0
        """Total commits reported by all runs of the service."""
        self._reporter = reporter
        self._env = env
        self._etcd = etcd
        self._coordinators = coordinators
        self._service = service
        self._last_reported = 0
        self._progress_at = self._row_at = time.monotonic()
        self._row_committed = 0

    def start_period(self) -> PeriodStats:
        """Start a new period and return its stats."""
        self.stats = PeriodStats()
        self._progress_at = time.monotonic()
        return self.stats

    def print_header(self) -> None:
        """Print the column headings."""
        self._print_line(
            "transfers", "coordinators", "etcd's", "branches", "the oldest", style="bold"
        )
        self._print_line("a second", "alive", "leader", "prepared", "for", style="bold")

    def watch_until(self, condition: Callable[[], bool], description: str) -> None:
        """Poll until `condition` holds. Raise `UnexpectedResult` on timeout."""
        deadline = time.monotonic() + WAIT_TIMEOUT
        while not condition():
            self._reporter.expect(
                time.monotonic() < deadline, f"{description} did not happen in time"
            )
            self._poll()
            time.sleep(POLL_INTERVAL)

    def watch(self, seconds: float) -> None:
        """Poll for `seconds`."""
        end = time.monotonic() + seconds
        self.watch_until(lambda: time.monotonic() >= end, "the end of a pause")

    def _poll(self) -> None:
        now = time.monotonic()
        reported = self._service[0].committed
        if reported < self._last_reported:  # a restarted process counts from zero
            self._last_reported = 0
        if reported > self._last_reported:
            self.committed += reported - self._last_reported
            self._last_reported = reported
            self._progress_at = now
        count, oldest = self._env.in_doubt()
        stats = self.stats
        stats.longest_pause = max(stats.longest_pause, now - self._progress_at)
        stats.longest_in_doubt = max(stats.longest_in_doubt, oldest)
        if now - self._row_at >= ROW_INTERVAL:
            rate = (self.committed - self._row_committed) / (now - self._row_at)
            self._row_at = now
            self._row_committed = self.committed
            self._print_row(rate, count, oldest)

    def _print_row(self, rate: float, count: int, oldest: float) -> None:
        alive = " ".join(
            str(process.number) for process in self._coordinators.each if process.is_running
        )
        leaders = [node.number for node in self._etcd.each if node.is_running and node.is_leader]
        leader = f"number {leaders[0]}" if len(leaders) == 1 else "no leader"
        age = f"{oldest:.1f} s" if count else ""
        self._print_line(f"{rate:,.0f}", alive or "none", leader, str(count), age)

    def _print_line(self, *cells: str, style: str = "") -> None:
        line = " " * INDENT + _COLUMNS.format(*cells)
        self._reporter.console.print(Text(line.rstrip(), style=style))


# The scenario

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
    service = stack.enter_context(ServiceProcess("syncpoint._demo.cluster.load", config))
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
