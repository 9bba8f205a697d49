"""Check that everything the SQLite log acknowledged survives a power cut.

    python -m tests.faults.torture.power --cuts 30 [--controls 10] [--seed 1] [--kind ext4]

Two processes with sixteen proposers each write to one log. Its file system then loses power and is
remounted, and every acknowledgement is verified, including those before earlier cuts. A control run
with `synchronous` OFF or NORMAL must lose data, which shows that the cuts are real.

The exit code is 0 if only the controls lost data, 3 if this machine cannot run the test, and 1
otherwise.
"""

from __future__ import annotations

import argparse
import asyncio
import random
import subprocess
import sys
import tempfile
import time
from pathlib import Path

import apsw
import msgspec

from syncpoint.coordinator.log.base import UndecodableRecord, scan_all_records
from syncpoint.coordinator.log.sqlite import SQLiteLog
from syncpoint.coordinator.model import Claim
from tests.faults.crash.sqlite_process import format_decision
from tests.faults.timing import pace_blocking
from tests.faults.torture.disk import (
    KINDS,
    Disk,
    UnsupportedMachine,
    enter_namespace,
    supported_kinds,
)
from tests.support.waiting import until_blocking

ROOT = Path(__file__).parents[3]
EXIT_LOST = 1
EXIT_UNSUPPORTED = 3
CUTS_PER_DISK = 5
WORK_SECONDS = (0.1, 1.2)
MIN_ACKNOWLEDGEMENTS = 10
"""Of each process, before the power is cut."""
MAX_PRINTED_LINES = 5


class Acknowledgements(msgspec.Struct):
    """All acknowledgements so far, and the contradictions among them."""

    decisions: dict[str, str] = msgspec.field(default_factory=dict)
    names: dict[str, str] = msgspec.field(default_factory=dict)
    wrong: list[str] = msgspec.field(default_factory=list)

    def add(self, data: bytes, before: float) -> int:
        """Add one process's acknowledgements up to the time `before`, and count its decisions.

        A torn last line is ignored. So are later lines: the process runs briefly after the
        simulated cut, which it could not do after a real one.
        """
        count = 0
        for line in data.decode().split("\n")[:-1]:
            at, kind, rest = line.split(" ", 2)
            if kind == "unavailable" or float(at) >= before:
                continue
            name, _, value = rest.rpartition(" ")
            known = self.decisions if kind == "decision" else self.names
            count += kind == "decision"
            if known.setdefault(name, value) != value:
                self.wrong.append(f"{name} was answered {known[name]} and {value}")
        return count


class LogContents(msgspec.Struct, frozen=True):
    """The contents of a log after it is reopened."""

    decisions: dict[str, str]
    names: dict[str, str]
    integrity: str


class Cut(msgspec.Struct, frozen=True):
    """One power cut: the decisions acknowledged before it, and the violations after it."""

    acknowledged: int
    known: int
    """Decisions of this disk that were acknowledged until now, by all its cuts together."""
    wrong: tuple[str, ...]


async def read_log(path: Path, names: list[str]) -> LogContents:
    """Open the log as a service does, and read all of it."""
    log = SQLiteLog(path)
    await log.open()
    decisions, named = {}, {}
    async for record in scan_all_records(log, unfinished_only=False):
        unreadable = isinstance(record, UndecodableRecord)
        decisions[str(record.transaction)] = "?" if unreadable else format_decision(record.decision)
    for name in names:
        state = await log.read_key(Claim("key", name))
        if state.attempt is not None:
            named[name] = str(state.attempt.transaction)
    await log.close()
    connection = apsw.Connection(str(path), flags=apsw.SQLITE_OPEN_READWRITE)
    integrity = str(connection.pragma("integrity_check"))
    connection.close()
    return LogContents(decisions, named, integrity)


def compare(acknowledged: Acknowledgements, held: LogContents) -> list[str]:
    """Return the acknowledgements that the log's contents contradict."""
    wrong = list(acknowledged.wrong)
    for kind, acknowledged_values, actual in (
        ("decision of", acknowledged.decisions, held.decisions),
        ("name under", acknowledged.names, held.names),
    ):
        for name, value in acknowledged_values.items():
            if actual.get(name) != value:
                stored = actual.get(name, "nothing")
                wrong.append(f"the {kind} {name} was acknowledged as {value}: {stored} stands")
    if held.integrity != "ok":
        wrong.append(f"integrity_check says {held.integrity}")
    return wrong


class PowerCutRun:
    """A log on a disk whose power is cut repeatedly."""

    def __init__(self, disk: Disk, directory: Path, synchronous: str, draw: random.Random) -> None:
        self._disk = disk
        self._directory = directory
        self._synchronous = synchronous
        self._draw = draw
        self._acknowledged = Acknowledgements()
        self._count = 0
        self._log = disk.mount_point / "syncpoint.db"

    def cut(self) -> Cut:
        """Let two processes write for a while, cut the power, and check the log."""
        self._count += 1
        files = [self._directory / f"answers-{self._count}-{name}" for name in ("one", "two")]
        asyncio.run(read_log(self._log, []))  # create the file first, as in a running service
        first = str(self._count * 1_000_000)
        processes = [self._start(path, first) for path in files]
        try:
            self._wait_for(files)
            pace_blocking(self._draw.uniform(*WORK_SECONDS))
            before = time.monotonic()
            self._disk.cut()
        finally:
            for process in processes:
                process.kill()
                process.wait()
        self._disk.unmount()
        self._disk.mount()
        acknowledged = sum(self._acknowledged.add(path.read_bytes(), before) for path in files)
        try:
            held = asyncio.run(read_log(self._log, list(self._acknowledged.names)))
        except Exception as error:
            wrong = [f"the log cannot be opened: {error}"]
        else:
            wrong = compare(self._acknowledged, held)
        return Cut(acknowledged, len(self._acknowledged.decisions), tuple(wrong))

    def _start(self, acknowledged: Path, first: str) -> subprocess.Popen[bytes]:
        name = acknowledged.name.rpartition("-")[2]
        arguments = [str(self._log), str(acknowledged), self._synchronous, first, name]
        module = [sys.executable, "-m", "tests.faults.torture.power_writer"]
        return subprocess.Popen([*module, *arguments], cwd=ROOT, stderr=subprocess.DEVNULL)

    def _wait_for(self, files: list[Path]) -> None:
        """Wait until both processes have acknowledged enough writes for a meaningful cut."""
        until_blocking(lambda: min(map(_count_lines, files)) >= MIN_ACKNOWLEDGEMENTS)


def _count_lines(path: Path) -> int:
    return path.read_bytes().count(b"\n") if path.exists() else 0


class Series(msgspec.Struct, frozen=True):
    """All cuts of one kind of file system with one setting."""

    kind: str
    synchronous: str
    cuts: tuple[Cut, ...]

    @property
    def bad(self) -> list[Cut]:
        return [cut for cut in self.cuts if cut.wrong]

    @property
    def row(self) -> str:
        acknowledged = sum(cut.acknowledged for cut in self.cuts)
        return (
            f"| {self.kind} | {self.synchronous} | {len(self.cuts)} | {acknowledged} "
            f"| {len(self.bad)} | {sum(len(cut.wrong) for cut in self.cuts)} |"
        )


def run_series(kind: str, synchronous: str, cuts: int, seed: int) -> Series:
    """Run the cuts, with a new disk every few cuts. A control needs a new disk for each."""
    draw = random.Random(f"{seed} {kind} {synchronous}")
    cuts_per_disk = CUTS_PER_DISK if synchronous == "FULL" else 1
    done: list[Cut] = []
    while len(done) < cuts:
        with tempfile.TemporaryDirectory(prefix="syncpoint-power-") as name:
            directory = Path(name)
            with Disk(kind, directory) as disk:
                power_run = PowerCutRun(disk, directory, synchronous, draw)
                for _ in range(min(cuts_per_disk, cuts - len(done))):
                    done.append(power_run.cut())
                    _print_cut(kind, synchronous, len(done), done[-1])
    return Series(kind, synchronous, tuple(done))


def _print_cut(kind: str, synchronous: str, number: int, cut: Cut) -> None:
    wrong = f"{len(cut.wrong)} WRONG" if cut.wrong else "all there"
    print(
        f"{kind}, synchronous = {synchronous}, cut {number}: {cut.acknowledged} answers, "
        f"{cut.known} decisions with those of the cuts before: {wrong}",
        flush=True,
    )
    if synchronous == "FULL":
        for line in cut.wrong[:MAX_PRINTED_LINES]:
            print(f"    {line}")


def main() -> int:
    parser = argparse.ArgumentParser(prog="python -m tests.faults.torture.power")
    parser.add_argument("--cuts", type=int, default=30)
    parser.add_argument("--controls", type=int, default=10)
    parser.add_argument("--seed", type=int, default=1)
    parser.add_argument("--kind", choices=KINDS, help="every one that is there, if not given")
    arguments = parser.parse_args()
    try:
        enter_namespace()
        kinds = supported_kinds([arguments.kind] if arguments.kind else list(KINDS))
    except UnsupportedMachine as reason:
        print(f"power cuts cannot be tried here: {reason}", file=sys.stderr)
        return EXIT_UNSUPPORTED
    all_series: list[Series] = []
    for kind in kinds:
        all_series.append(run_series(kind, "FULL", arguments.cuts, arguments.seed))
        for number, planted in enumerate(("OFF", "NORMAL")):
            controls = (arguments.controls + 1 - number) // 2
            all_series.append(run_series(kind, planted, controls, arguments.seed))
    return conclude([series for series in all_series if series.cuts])


def conclude(all_series: list[Series]) -> int:
    """Print the table; returns the exit code."""
    print("\n| file system | synchronous | cuts | answers | cuts with losses | losses |")
    print("|---|---|---|---|---|---|")
    for series in all_series:
        print(series.row)
    lost = [series for series in all_series if series.synchronous == "FULL" and series.bad]
    real = {series.kind for series in all_series if series.synchronous != "FULL" and series.bad}
    unreal = {series.kind for series in all_series} - real
    if lost:
        print("acknowledged decisions were lost")
    if unreal:
        print(f"no control on {', '.join(sorted(unreal))} lost anything: these cuts are none")
    if not lost and not unreal:
        print("nothing acknowledged was lost; the controls lost, so the cuts are real")
    return EXIT_LOST if lost or unreal else 0


if __name__ == "__main__":
    sys.exit(main())
