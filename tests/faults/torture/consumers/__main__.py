"""Consumers in mode `outbox` on default servers, with kills, pauses and lost COMMIT replies.

    make torture-consumers MINUTES=5 SEED=7

The exit status is 1 unless each good record has exactly one row and one sent record, in order, each
bad record has exactly one dead letter, and every kind of fault has occurred.
"""

from __future__ import annotations

import argparse
import asyncio
import shutil
import sys
import tempfile
from pathlib import Path

from syncpoint.participants.postgres.embedded import EmbeddedServer
from tests.faults.torture.consumers.checker import check, count_occurred_faults
from tests.faults.torture.consumers.planted import BUGS
from tests.faults.torture.consumers.run import GroupTorture, run
from tests.support.servers.kafka_versions import VersionedBrokers

MAX_DETAILS = 10


def main() -> int:
    parser = argparse.ArgumentParser(prog="python -m tests.faults.torture.consumers")
    parser.add_argument("--minutes", type=float, default=5)
    parser.add_argument("--seed", type=int, default=1)
    parser.add_argument("--planted", choices=BUGS, help="plant this bug in the consumer")
    arguments = parser.parse_args()
    options = GroupTorture(arguments.minutes * 60, arguments.seed, planted=arguments.planted)
    directory = Path(tempfile.mkdtemp(prefix="torture-consumers-"))
    with EmbeddedServer(max_prepared_transactions=0) as server, VersionedBrokers() as brokers:
        evidence = asyncio.run(run(options, server, brokers, directory))
    print(
        f"{len(evidence.produced):,} records, {len(evidence.dead_letters):,} dead letters; "
        f"{count_occurred_faults(evidence).total()} of {len(evidence.faults)} faults took effect"
    )
    violations = check(evidence)
    for rule, details in violations.items():
        print(f"{rule}: {len(details)} violations", *details[:MAX_DETAILS], sep="\n  ")
    if violations:
        print(f"The seed was {options.seed}. The members' logs are in {directory}")
        return 1
    shutil.rmtree(directory)
    print("Nothing was wrong.")
    return 0


if __name__ == "__main__":
    sys.exit(main())
