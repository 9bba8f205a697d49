"""Torture with failovers, server crashes, restores and wrong clocks.

    python -m tests.faults.torture.failover --setup participant --minutes 10

The exit code is 1 if a check fails. The seed fixes the faults, but not the timing of the clients.

Three clients run transfers, one-phase commits, idempotent payments, fenced writes, sagas and
snapshots on two databases. `accounts` has a synchronous standby. One client connects directly and
two through pgbouncer in transaction mode. The log is on its own server with a synchronous standby
(`separate`) or in `accounts` (`participant`), both with `failover=lossless`, or on three servers
(`paxos`). Runs share no ports or files. Faults come one at a time, until each has occurred; see
`faults`.

The set-ups `direct-rounds`, `keyed-rounds` and `two-phase-rounds` instead run two relays of an
outbox through failovers; see `relays`.
"""

from __future__ import annotations

import argparse
import random
import shutil
import sys
import tempfile
from functools import partial
from pathlib import Path

from tests.faults.torture.failover.relays import RELAY_FAULTS, RELAY_SETUPS, run_relays
from tests.faults.torture.failover.run import Options, Result, available_faults, run
from tests.faults.torture.failover.servers import SETUPS
from tests.released.versions import RELEASE_0_9_0

MAX_PRINTED_VIOLATIONS = 5


def parse_arguments() -> tuple[Options, Path | None]:
    parser = argparse.ArgumentParser(
        prog="python -m tests.faults.torture.failover", description=__doc__
    )
    parser.add_argument(
        "--setup",
        choices=SETUPS + RELAY_SETUPS,
        required=True,
        help="where the log is, or the kind of relay",
    )
    parser.add_argument("--minutes", type=float, default=3.0)
    parser.add_argument("--seed", type=int, default=random.randrange(1_000_000))
    parser.add_argument("--faults", nargs="+", metavar="FAULT", help="default: all that apply")
    parser.add_argument(
        "--release", choices=[RELEASE_0_9_0.name], help="run the clients on this release"
    )
    parser.add_argument(
        "--beside", choices=[RELEASE_0_9_0.name], help="add a client on this release"
    )
    parser.add_argument(
        "--patience",
        type=float,
        default=Options.patience,
        help="seconds in which clients must resume after a fault (default: %(default)s)",
    )
    parser.add_argument("--folder", type=Path, help="keep logs and evidence in this new folder")
    arguments = parser.parse_args()
    has_relays = arguments.setup in RELAY_SETUPS
    if has_relays and (arguments.release or arguments.beside):
        parser.error("the relays run only on the checkout: omit --release and --beside")
    available = RELAY_FAULTS if has_relays else available_faults(arguments.setup)
    if unknown := set(arguments.faults or ()) - set(available):
        parser.error(f"this set-up has no fault {min(unknown)}: choose from {', '.join(available)}")
    options = Options(
        setup=arguments.setup,
        seed=arguments.seed,
        seconds=60 * arguments.minutes,
        faults=arguments.faults or available,
        release=arguments.release,
        beside=arguments.beside,
        patience=arguments.patience,
    )
    return options, arguments.folder


def print_result(result: Result) -> None:
    print(f"{result.faults.total()} faults, {result.responses.total()} operations")
    for kind in sorted({kind for kind, _ in result.responses}):
        counts = sorted(item for item in result.responses.items() if item[0][0] == kind)
        print(f"  {kind}: {', '.join(f'{count} {outcome}' for (_, outcome), count in counts)}")
    for name, violations in result.violations.items():
        print(f"VIOLATED {name}: {len(violations)}")
        for violation in violations[:MAX_PRINTED_VIOLATIONS]:
            print(f"  {violation}")


def main() -> int:
    options, kept_directory = parse_arguments()
    directory = (kept_directory or Path(tempfile.mkdtemp(prefix="syncpoint-torture-"))).absolute()
    directory.mkdir(parents=True, exist_ok=True)
    print(f"seed {options.seed}, in {directory}", flush=True)
    run_setup = run_relays if options.setup in RELAY_SETUPS else run
    result = run_setup(options, directory, partial(print, flush=True))
    print_result(result)
    if result.violations:
        print(f"logs and evidence are in {directory}; repeat the faults with --seed {options.seed}")
        return 1
    if kept_directory is None:
        shutil.rmtree(directory)
    print("no violations")
    return 0


if __name__ == "__main__":
    sys.exit(main())
