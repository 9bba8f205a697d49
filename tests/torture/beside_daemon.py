"""What a daemon with an open dashboard costs: `python -m tests.torture.beside_daemon`.

Transfers between two databases on a log in a file, by turns with a daemon on the same log and
without one. Somebody watches that daemon: an event stream, and the first page once a second. Exit
code 1 if the lower bound of the ratio of the rates is below 0.9.
"""

from __future__ import annotations

import argparse
import math
import statistics
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, contextmanager
from pathlib import Path

import httpx

from syncpoint._bench.transfers.syncpoint_case import SyncpointCase
from syncpoint._bench.workload import BenchDatabases, measure
from syncpoint._demo.servers import run_two_servers
from syncpoint.coordinator.server.access.principal import Role
from tests.support.daemon import daemon

RATIO_LEAST = 0.9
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
    """Look on until killed, as a browser does while everything changes all the time.

    It prints a line once it has seen the page, so that what its start costs is not measured.
    """
    headers = {"Authorization": f"Bearer {token}"}
    with (
        httpx.Client(base_url=url, headers=headers, timeout=60, trust_env=False) as browser,
        browser.stream("GET", "/api/v1/events"),
    ):
        while True:
            browser.get("/").raise_for_status()
            print("seen", flush=True)
            time.sleep(PAGE_EVERY_SECONDS)


@contextmanager
def watched(folder: Path) -> Iterator[None]:
    """A daemon on the log in this folder, and somebody who looks at its dashboard."""
    with daemon(folder) as running:
        running.wait_until_ready()
        command = [sys.executable, "-m", __spec__.name, "--browse", running.url]
        command.append(running.token("eve", Role.READER))
        with subprocess.Popen(command, stdout=subprocess.PIPE) as eve:
            assert eve.stdout is not None
            try:
                eve.stdout.readline()
                yield
                assert eve.poll() is None, "nobody has watched"
            finally:
                eve.kill()


def lower_bound(ratios: Sequence[float]) -> float:
    """Of their median, whatever their distribution; 0.0 if they are too few to tell.

    The median is below the k-th smallest of n only if fewer than k of them fell below it, each of
    which is as likely as not.
    """
    number, below, place = len(ratios), 0.0, 0
    while (below := below + math.comb(number, place) / 2**number) <= 1 - CONFIDENCE:
        place += 1
    return sorted(ratios)[place - 1] if place else 0.0


def run(databases: BenchDatabases, folder: Path, clients: int, rounds: int, seconds: float) -> bool:
    """Both by turns; prints each, and returns whether the bar is met."""
    log = f"sqlite:///{folder}/log.db"
    (folder / "syncpoint.toml").write_text(CONFIG.format(log, *databases.urls))
    ratios = []
    for number in range(rounds):
        rates = {}
        for is_watched in (True, False) if number % 2 else (False, True):
            with ExitStack() as stack:
                if is_watched:
                    stack.enter_context(watched(folder))
                case = SyncpointCase(log=log)
                rates[is_watched] = measure(case, databases, clients, seconds).per_second
        ratios.append(rates[True] / rates[False])
        told = f"{rates[True]:.0f} a second with a daemon, {rates[False]:.0f} without"
        print(f"round {number + 1}: {told}: {ratios[-1]:.3f}", flush=True)
    bound = lower_bound(ratios)
    print(f"median {statistics.median(ratios):.3f}, lower bound {bound:.3f}, wanted {RATIO_LEAST}")
    return bound >= RATIO_LEAST


def main() -> int:
    parser = argparse.ArgumentParser(description=(__doc__ or "").splitlines()[0])
    parser.add_argument("--clients", type=int, default=32)
    parser.add_argument("--rounds", type=int, default=61)
    parser.add_argument("--seconds", type=float, default=3.0)
    parser.add_argument("--browse", nargs=2, help=argparse.SUPPRESS)
    given = parser.parse_args()
    if given.browse:
        browse(*given.browse)
    with (
        tempfile.TemporaryDirectory(prefix="syncpoint-beside-") as folder,
        run_two_servers() as servers,
    ):
        databases = BenchDatabases(tuple(each.create_database("beside") for each in servers))
        met = run(databases, Path(folder), given.clients, given.rounds, given.seconds)
    return 0 if met else 1


if __name__ == "__main__":
    sys.exit(main())
