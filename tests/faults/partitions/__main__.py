"""Drop packets between coordinators, log servers and databases in network namespaces (root only).

    python -m tests.faults.partitions --log paxos --minutes 3

The exit code is 1 if a check fails, and 2 if this machine cannot run the test.

It needs iproute2 and nftables. Each partition lasts 3 to 12 seconds, in one direction or both, and
senders get no error. It separates a coordinator from the log or a database, isolates one host, or
splits the hosts in two. Both coordinators must then commit again without a restart.

Three more partitions then cut off a coordinator that holds contended rows and running steps. Each
lasts until the rows are free and the sagas have finished elsewhere, or their bounds have passed.
"""

from __future__ import annotations

import argparse
import os
import random
import shutil
import signal
import sys
import tempfile
from functools import partial
from pathlib import Path

from tests.faults.partitions.network import Network
from tests.faults.partitions.run import run
from tests.faults.partitions.servers import LOGS
from tests.faults.torture.failover.__main__ import print_result


def find_obstacle() -> str | None:
    """Return the reason why this machine cannot run the test, if there is one."""
    if sys.platform != "linux" or os.geteuid() != 0:
        return "network namespaces need root on Linux: run this command as root"
    if not (shutil.which("ip") and shutil.which("nft")):
        return "the programs ip and nft are needed: install iproute2 and nftables"
    try:
        with Network() as network:
            network.cut([(network.add_host("sender"), network.add_host("receiver"))])
    except OSError as error:
        return (
            f"cannot set up network namespaces ({error}): the kernel needs veth, bridge and "
            "nftables, and a container needs CAP_SYS_ADMIN and CAP_NET_ADMIN"
        )
    return None


def main() -> int:
    parser = argparse.ArgumentParser(prog="python -m tests.faults.partitions", description=__doc__)
    parser.add_argument("--log", choices=LOGS, nargs="+", default=LOGS, help="default: all")
    parser.add_argument("--minutes", type=float, default=2.0, help="of random partitions per log")
    parser.add_argument("--seed", type=int, default=random.randrange(1_000_000))
    parser.add_argument("--planted", action="store_true", help="plant a bug; the run must fail")
    arguments = parser.parse_args()
    if obstacle := find_obstacle():
        print(obstacle, file=sys.stderr)
        return 2
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    if arguments.planted:
        os.environ["PYTHONPATH"] = str(Path(__file__).with_name("planted"))
    report, exit_code = partial(print, flush=True), 0
    for log in arguments.log:
        directory = Path(tempfile.mkdtemp(prefix="syncpoint-partitions-"))
        report(f"log in {log}, seed {arguments.seed}, in {directory}")
        result = run(log, arguments.seed, 60 * arguments.minutes, directory, report)
        print_result(result)
        if result.violations:
            report(f"logs and evidence are in {directory}")
            exit_code = 1
        else:
            shutil.rmtree(directory)
            report("no violations")
    return exit_code


if __name__ == "__main__":
    sys.exit(main())
