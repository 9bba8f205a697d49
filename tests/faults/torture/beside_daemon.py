"""Measure the cost of a daemon with an open dashboard.

    python -m tests.faults.torture.beside_daemon

Transfers between two databases on a SQLite log alternate with and without a daemon on the same log.
A viewer keeps an event stream open and loads the first page once a second. The exit code is 1 if
the lower bound of the throughput ratio is below 0.9.
"""

from __future__ import annotations

import argparse
import math
import statistics
import subprocess
import sys
import tempfile
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, contextmanager
from pathlib import Path

import httpx

from syncpoint._bench.transfers.syncpoint_case import SyncpointCase
from syncpoint._bench.workload import BenchDatabases, measure
from syncpoint._demo.environment import run_two_servers
from syncpoint._operations.server.access.tokens import Role
from tests.faults.timing import pace_blocking
from tests.support.servers.daemon import daemon

MIN_RATIO = 0.9
CONFIDENCE = 0.95
PAGE_EVERY_SECONDS = 1.0
CONFIG = """\
cluster = "bench"
log = "{}"

[participants.accounts]
kind = "postgresql"
url = "{}"

[participants.ledger]
kind = "postgresql"
url = "{}"
"""


def browse(url: str, token: str) -> None:
    """Reload the dashboard until killed, as a browser does under constant change.

    A line is printed after each load, so that the caller can exclude start-up from its measurement.
    """
    headers = {"Authorization": f"Bearer {token}"}
    with (
        httpx.Client(base_url=url, headers=headers, timeout=60, trust_env=False) as browser,
        browser.stream("GET", "/api/v1/events"),
    ):
        while True:
            browser.get("/").raise_for_status()
            print("seen", flush=True)
            pace_blocking(PAGE_EVERY_SECONDS)


@contextmanager
def daemon_with_viewer(folder: Path) -> Iterator[None]:
    """Run a daemon on the log in this directory, and a viewer of its dashboard."""
    with daemon(folder) as running:
        running.wait_until_ready()
        command = [sys.executable, "-m", __spec__.name, "--browse", running.url]
        command.append(running.token("eve", Role.READER))
        with subprocess.Popen(command, stdout=subprocess.PIPE) as viewer:
            assert viewer.stdout is not None
            try:
                viewer.stdout.readline()
                yield
                assert viewer.poll() is None, "nobody has watched"
            finally:
                viewer.kill()


def lower_bound(ratios: Sequence[float]) -> float:
    """Return a distribution-free lower confidence bound of the median, or 0.0 for too few ratios.

    The median is below the k-th smallest of n samples only if fewer than k fell below it, and each
    does so with probability 1/2.
    """
    number, below, rank = len(ratios), 0.0, 0
    while (below := below + math.comb(number, rank) / 2**number) <= 1 - CONFIDENCE:
        rank += 1
    return sorted(ratios)[rank - 1] if rank else 0.0


def run(
    databases: BenchDatabases, directory: Path, clients: int, rounds: int, seconds: float
) -> bool:
    """Alternate both set-ups, print each round, and return whether the target is met."""
    log = f"sqlite:///{directory}/log.db"
    (directory / "syncpoint.toml").write_text(CONFIG.format(log, *databases.urls))
    ratios = []
    for number in range(rounds):
        rates = {}
        for is_watched in (True, False) if number % 2 else (False, True):
            with ExitStack() as stack:
                if is_watched:
                    stack.enter_context(daemon_with_viewer(directory))
                case = SyncpointCase(log=log)
                rates[is_watched] = measure(case, databases, clients, seconds).per_second
        ratios.append(rates[True] / rates[False])
        message = f"{rates[True]:.0f} a second with a daemon, {rates[False]:.0f} without"
        print(f"round {number + 1}: {message}: {ratios[-1]:.3f}", flush=True)
    bound = lower_bound(ratios)
    print(f"median {statistics.median(ratios):.3f}, lower bound {bound:.3f}, wanted {MIN_RATIO}")
    return bound >= MIN_RATIO


def main() -> int:
    parser = argparse.ArgumentParser(description=(__doc__ or "").splitlines()[0])
    parser.add_argument("--clients", type=int, default=32)
    parser.add_argument("--rounds", type=int, default=61)
    parser.add_argument("--seconds", type=float, default=3.0)
    parser.add_argument("--browse", nargs=2, help=argparse.SUPPRESS)
    options = parser.parse_args()
    if options.browse:
        browse(*options.browse)
    with (
        tempfile.TemporaryDirectory(prefix="syncpoint-beside-") as directory,
        run_two_servers() as servers,
    ):
        databases = BenchDatabases(tuple(server.create_database("beside") for server in servers))
        met = run(databases, Path(directory), options.clients, options.rounds, options.seconds)
    return 0 if met else 1


if __name__ == "__main__":
    sys.exit(main())
