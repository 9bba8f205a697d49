"""Live status of the cluster demo, printed as one table row per second."""

from __future__ import annotations

import time
from collections.abc import Callable

import msgspec
from rich.text import Text

from syncpoint._demo.cluster.processes import CoordinatorProcesses, ServiceProcess
from syncpoint._demo.environment import DemoEnvironment
from syncpoint._demo.output import INDENT, DemoReporter
from syncpoint.coordinator.embedded.etcd import EmbeddedEtcd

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
            self._last_reported, self._progress_at = reported, now
        count, oldest = self._env.in_doubt()
        stats = self.stats
        stats.longest_pause = max(stats.longest_pause, now - self._progress_at)
        stats.longest_in_doubt = max(stats.longest_in_doubt, oldest)
        if now - self._row_at >= ROW_INTERVAL:
            rate = (self.committed - self._row_committed) / (now - self._row_at)
            self._row_at, self._row_committed = now, self.committed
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
