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
from tests.faults.torture.direct_rounds import DIRECT_BUGS
from tests.faults.torture.soak.environment import LOGS
from tests.faults.torture.soak.kafka import scenarios as kafka
from tests.faults.torture.soak.kafka.planted import REMOVALS
from tests.faults.torture.soak.kafka.run import soak_kafka
from tests.faults.torture.soak.options import Options
from tests.faults.torture.soak.run import LAYOUTS, soak
from tests.released.versions import RELEASE_0_9_0
from tests.support.servers.kafka_versions import VERSION, VERSIONS

PROGRAM = "python -m tests.faults.torture.soak"


def parse_options() -> Options:
    parser = argparse.ArgumentParser(prog=PROGRAM, description=__doc__)
    parser.add_argument("--layout", choices=[*LAYOUTS, "kafka"], default="single")
    parser.add_argument("--log", choices=LOGS, default=LOGS[0])
    parser.add_argument("--scenario", help="separated by commas; an unknown one lists them all")
    parser.add_argument("--minutes", type=float, default=0, help="repeat for at least this long")
    parser.add_argument("--seed", type=int, default=random.randrange(1_000_000))
    parser.add_argument(
        "--release",
        choices=[RELEASE_0_9_0.name],
        help="run the service, or the called services, on a recorded release",
    )
    parser.add_argument(
        "--screenshots", type=Path, metavar="DIRECTORY", help="save the pages of the dashboard"
    )
    parser.add_argument("--kafka", choices=VERSIONS, help="the broker's version in layout kafka")
    parser.add_argument(
        "--planted", choices=[*REMOVALS, *DIRECT_BUGS], help="plant a bug in layout kafka"
    )
    parser.add_argument(
        "--direct", action="store_true", help="direct rounds on three brokers, in layout kafka"
    )
    arguments = parser.parse_args()
    if arguments.planted in DIRECT_BUGS and not arguments.direct:
        parser.error(f"--planted {arguments.planted} needs --direct")
    if arguments.release and arguments.screenshots:
        parser.error("--screenshots needs the daemon, which does not run with --release")
    if arguments.layout == "kafka":
        if arguments.release or arguments.screenshots or arguments.log != LOGS[0]:
            parser.error("--layout kafka follows the guide: omit --release, --screenshots, --log")
        valid = list(kafka.DIRECT_SCENARIOS if arguments.direct else kafka.SCENARIOS)
    else:
        if arguments.kafka or arguments.planted or arguments.direct:
            parser.error("--kafka, --planted and --direct need --layout kafka")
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
        kafka=arguments.kafka or VERSION,
        planted=arguments.planted or "",
        direct=arguments.direct,
    )


def main() -> int:
    options = parse_options()
    directory = Path(tempfile.mkdtemp(prefix="syncpoint-soak-"))
    print_line(f"seed {options.seed}: the log is on {options.log}, and output in {directory}")
    run = soak_kafka if options.layout == "kafka" else soak
    code = 1
    try:
        code = print_violations(asyncio.run(run(options, directory, print_line)))
    finally:
        if code:
            arguments = shlex.join([*sys.argv[1:], "--seed", str(options.seed)])
            print_line(f"everything is in {directory}\nrun it again: {PROGRAM} {arguments}")
        else:
            shutil.rmtree(directory)
    return code


if __name__ == "__main__":
    sys.exit(main())
