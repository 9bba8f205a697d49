"""Run the torture test from the command line.

    python -m tests.faults.torture --minutes 3 [--seed 7] [--clients 32] [--kafka] [--store etcd]
        [--outbox] [--direct] [--leaderless] [--planted no-fence] [--mysql mariadb]
        [--no-snapshots] [--release 0.9.0]
    python -m tests.faults.torture check FOLDER

The first form runs it and prints the result; Ctrl-C ends the faults early and checks the run so
far. The second form checks an earlier run again. The exit code is 1 if there is a violation.
"""

from __future__ import annotations

import argparse
import asyncio
import random
import shutil
import signal
import sys
import tempfile
from collections.abc import Sequence
from pathlib import Path

from syncpoint.coordinator.embedded.mysql import FLAVORS
from tests.faults.torture.direct_rounds import DIRECT_BUGS
from tests.faults.torture.model import Options
from tests.faults.torture.run import TortureReport, check_run, torture
from tests.support.servers.clusters import STORES

MAX_PRINTED_VIOLATIONS = 20
TWO_WAY_SHARE = 0.15
AIMED_ABORT_SHARE = 0.2


def print_line(line: str) -> None:
    print(line, flush=True)


def main() -> int:
    if sys.argv[1:2] == ["check"]:
        parser = argparse.ArgumentParser(prog="python -m tests.faults.torture check")
        parser.add_argument("folder", type=Path)
        return print_report(check_run(parser.parse_args(sys.argv[2:]).folder))
    parser = argparse.ArgumentParser(prog="python -m tests.faults.torture")
    parser.add_argument("--minutes", type=float, default=3.0)
    parser.add_argument("--seed", type=int, default=None)
    parser.add_argument("--clients", type=int, help="32; 16 with --store, and 9 with --direct")
    parser.add_argument("--kafka", action="store_true", help="a topic takes part as well")
    parser.add_argument(
        "--outbox",
        action="store_true",
        help="like --kafka, in mode outbox; with --store postgresql, its database cannot prepare",
    )
    parser.add_argument("--direct", action="store_true", help="with --outbox: direct rounds")
    parser.add_argument("--leaderless", action="store_true", help="with --direct: lose markers")
    parser.add_argument("--planted", choices=DIRECT_BUGS, help="with --direct: a bug to be found")
    parser.add_argument(
        "--store",
        default="",
        choices=["", *STORES],
        help="the log in three servers of it, and three daemons; or in the first database",
    )
    parser.add_argument(
        "--mysql", default="", choices=["", *FLAVORS], help="the server of the second database"
    )
    parser.add_argument("--no-snapshots", action="store_true", help="run without readers")
    parser.add_argument(
        "--release", choices=["0.9.0"], default="", help="run the clients on this release"
    )
    parser.add_argument("--every", type=float, help="seconds from fault to fault")
    parser.add_argument("--longest", type=float, help="seconds of a fault at most")
    parser.add_argument("--folder", type=Path, help="where to keep everything, also of a success")
    parser.set_defaults(every=3.5, longest=15.0)
    if parser.parse_args().direct:
        # Ordinary rounds publish each fault's backlog, so direct ones need time between the faults.
        parser.set_defaults(clients=9, every=7.0, longest=6.0)
    arguments = parser.parse_args()
    if arguments.direct and (arguments.release or not arguments.outbox):
        parser.error("--direct needs --outbox, and no --release")
    if (arguments.planted or arguments.leaderless) and not arguments.direct:
        parser.error("--planted and --leaderless need --direct")
    seed = random.randrange(1_000_000) if arguments.seed is None else arguments.seed
    options = Options(
        seed=seed,
        seconds=60 * arguments.minutes,
        clients=arguments.clients or (16 if arguments.store else 32),
        kafka=arguments.kafka or arguments.outbox,
        outbox=arguments.outbox,
        direct=arguments.direct,
        direct_bug=arguments.planted or "",
        leaderless=arguments.leaderless,
        store=arguments.store,
        mysql=arguments.mysql,
        two_way=TWO_WAY_SHARE,
        aimed_aborts=AIMED_ABORT_SHARE,
        release=arguments.release,
        reader="" if arguments.no_snapshots else "snapshot",
        longest=arguments.longest,
        interval=(arguments.every * 4 / 7, arguments.every * 10 / 7),
    )
    directory = arguments.folder or Path(tempfile.mkdtemp(prefix="syncpoint-torture-"))
    command = f"python -m tests.faults.torture --minutes {arguments.minutes:g} --seed {seed}"
    command += f" --clients {options.clients}" + (" --kafka" if arguments.kafka else "")
    command += " --outbox" if arguments.outbox else ""
    command += " --direct" if arguments.direct else ""
    command += " --leaderless" if arguments.leaderless else ""
    command += f" --planted {arguments.planted}" if arguments.planted else ""
    command += f" --every {arguments.every:g} --longest {arguments.longest:g}"
    command += f" --store {arguments.store}" if arguments.store else ""
    command += f" --mysql {arguments.mysql}" if arguments.mysql else ""
    command += f" --release {arguments.release}" if arguments.release else ""
    command += " --no-snapshots" if arguments.no_snapshots else ""
    print_line(
        f"seed {seed}: {options.clients} clients in {options.processes} processes, in {directory}"
    )
    try:
        asyncio.run(_run(options, directory))
        code = print_report(check_run(directory))
    except BaseException:
        print_line(f"the run itself failed; everything is in {directory}\nrun it again: {command}")
        raise
    if code:
        print_line(
            f"everything is in {directory}\ncheck it again: python -m tests.faults.torture check "
            f"{directory}"
        )
        print_line(f"run it again: {command}")
    elif arguments.folder is None:
        shutil.rmtree(directory)
    return code


async def _run(options: Options, directory: Path) -> None:
    stop = asyncio.Event()
    asyncio.get_running_loop().add_signal_handler(signal.SIGINT, stop.set)
    await torture(options, directory, print_line, stop=stop)


def print_report(report: TortureReport) -> int:
    """Print the result and return the exit code."""
    print_line(report.seen)
    return print_violations(report.violations)


def print_violations(violations: Sequence[object]) -> int:
    """Print the first violations and return the exit code."""
    for violation in violations[:MAX_PRINTED_VIOLATIONS]:
        print_line(f"VIOLATION {violation}")
    if len(violations) > MAX_PRINTED_VIOLATIONS:
        print_line(f"... and {len(violations) - MAX_PRINTED_VIOLATIONS} more")
    print_line("violations were found" if violations else "no violations")
    return 1 if violations else 0


if __name__ == "__main__":
    sys.exit(main())
