"""Live status of the cluster demo, printed as one table row per second."""

from __future__ import annotations

import time
from collections.abc import Callable

import msgspec
from rich.text import Text

from syncpoint.coordinator.commands.demo.cluster.programs import Coordinators, Service
from syncpoint.coordinator.commands.demo.narrator import INDENT, Narrator
from syncpoint.coordinator.commands.demo.stage import Stage
from syncpoint.coordinator.embedded.etcd import EmbeddedEtcd

LOOK_SECONDS = 0.1
ROW_SECONDS = 1.0
WAIT_SECONDS_MAX = 60.0
_COLUMNS = "{:>9}  {:<13} {:<12} {:>9}  {:>9}"


class Watched(msgspec.Struct):
    """Worst values observed during one period, in seconds."""

    longest_pause: float = 0.0
    """The longest time without a commit."""
    longest_in_doubt: float = 0.0
    """The greatest age of a prepared branch."""


class Watcher:
    """Polls the cluster ten times per second while `watch` or `watch_until` runs."""

    def __init__(
        self,
        reporter: Narrator,
        env: Stage,
        etcd: EmbeddedEtcd,
        coordinators: Coordinators,
        service: Service,
    ) -> None:
        self.watched = Watched()
        self.committed = 0
        """Total commits reported by all runs of the service."""
        self._narrator = reporter
        self._stage = env
        self._etcd = etcd
        self._coordinators = coordinators
        self._service = service
        self._told = 0
        self._progress_at = self._row_at = time.monotonic()
        self._row_committed = 0

    def begin(self) -> Watched:
        """Start a new period and return its stats."""
        self.watched = Watched()
        self._progress_at = time.monotonic()
        return self.watched

    def head(self) -> None:
        """Print the column headings."""
        self._line("transfers", "coordinators", "etcd's", "branches", "the oldest", style="bold")
        self._line("a second", "alive", "leader", "prepared", "for", style="bold")

    def until(self, condition: Callable[[], bool], description: str) -> None:
        """Poll until `condition` holds. Raise `UnexpectedResult` on timeout."""
        deadline = time.monotonic() + WAIT_SECONDS_MAX
        while not condition():
            self._narrator.expect(
                time.monotonic() < deadline, f"{description} did not happen in time"
            )
            self._look()
            time.sleep(LOOK_SECONDS)

    def watch(self, seconds: float) -> None:
        """Poll for `seconds`."""
        end = time.monotonic() + seconds
        self.until(lambda: time.monotonic() >= end, "the end of a pause")

    def _look(self) -> None:
        now = time.monotonic()
        reported = self._service[0].committed
        if reported < self._told:  # a restarted process counts from zero
            self._told = 0
        if reported > self._told:
            self.committed += reported - self._told
            self._told, self._progress_at = reported, now
        count, oldest = self._stage.in_doubt()
        stats = self.watched
        stats.longest_pause = max(stats.longest_pause, now - self._progress_at)
        stats.longest_in_doubt = max(stats.longest_in_doubt, oldest)
        if now - self._row_at >= ROW_SECONDS:
            rate = (self.committed - self._row_committed) / (now - self._row_at)
            self._row_at, self._row_committed = now, self.committed
            self._row(rate, count, oldest)

    def _row(self, rate: float, count: int, oldest: float) -> None:
        alive = " ".join(
            str(process.number) for process in self._coordinators.each if process.is_running
        )
        leaders = [node.number for node in self._etcd.each if node.is_running and node.is_leader]
        leader = f"number {leaders[0]}" if len(leaders) == 1 else "no leader"
        age = f"{oldest:.1f} s" if count else ""
        self._line(f"{rate:,.0f}", alive or "none", leader, str(count), age)

    def _line(self, *cells: str, style: str = "") -> None:
        line = " " * INDENT + _COLUMNS.format(*cells)
        self._narrator.console.print(Text(line.rstrip(), style=style))
