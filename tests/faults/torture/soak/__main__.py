"""Check that services make progress during lasting faults. Exit with 1 on a violation."""

from __future__ import annotations

import argparse
import asyncio
import random
import shlex
import shutil
import sys
import tempfile
from pathlib import Path

from tests.faults.torture.__main__ import print_line, print_violations
from tests.faults.torture.soak.environment import LOGS
from tests.faults.torture.soak.run import LAYOUTS, Options, soak
from tests.released.versions import COMMITS, RELEASE_0_4_0

PROGRAM = "python -m tests.faults.torture.soak"


def parse_options() -> Options:
    releases = [release.name for release in COMMITS]
    parser = argparse.ArgumentParser(prog=PROGRAM, description=__doc__)
    parser.add_argument("--layout", choices=LAYOUTS, default="single")
    parser.add_argument("--log", choices=LOGS, default=LOGS[0])
    parser.add_argument("--scenario", help="separated by commas; an unknown one lists them all")
    parser.add_argument("--minutes", type=float, default=0, help="repeat for at least this long")
    parser.add_argument("--seed", type=int, default=random.randrange(1_000_000))
    parser.add_argument(
        "--release",
        choices=releases[releases.index(RELEASE_0_4_0.name) :],  # earlier ones have no workers
        help="run the service, or the called services, on a recorded release",
    )
    parser.add_argument(
        "--screenshots", type=Path, metavar="DIRECTORY", help="save the pages of the dashboard"
    )
    arguments = parser.parse_args()
    if arguments.release and arguments.screenshots:
        parser.error("--screenshots needs the daemon, which does not run with --release")
    scenarios = LAYOUTS[arguments.layout].scenarios
    valid = [name for name, scenario in scenarios.items() if arguments.log in scenario.logs]
    names = arguments.scenario.split(",") if arguments.scenario else valid
    for name in names:
        if name not in valid:
            parser.error(f"{name!r} is not for this layout and log: use {', '.join(valid)}")
    return Options(
        seed=arguments.seed,
        scenarios=tuple(names),
        layout=arguments.layout,
        log=arguments.log,
        seconds=60 * arguments.minutes,
        release=arguments.release or "",
        screenshots=arguments.screenshots,
    )


def main() -> int:
    options = parse_options()
    directory = Path(tempfile.mkdtemp(prefix="syncpoint-soak-"))
    print_line(f"seed {options.seed}: the log is on {options.log}, and output in {directory}")
    code = 1
    try:
        code = print_violations(asyncio.run(soak(options, directory, print_line)))
    finally:
        if code:
            arguments = shlex.join([*sys.argv[1:], "--seed", str(options.seed)])
            print_line(f"everything is in {directory}\nrun it again: {PROGRAM} {arguments}")
        else:
            shutil.rmtree(directory)
    return code


if __name__ == "__main__":
    sys.exit(main())
