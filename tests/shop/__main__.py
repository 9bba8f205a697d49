"""The shop of `examples/shop` under load while everything in it is killed.

    python -m tests.shop --kills 20 [--seed 7] [--clients 8] [--kafka] [--etcd]

Exit code 0: nothing was lost, split, doubled or left in doubt; 1: something was.
"""

from __future__ import annotations

import argparse
import asyncio
import random
import tempfile
import time
from pathlib import Path

from syncpoint._demo.output import DemoReporter, build_comparison_table
from syncpoint._demo.servers import run_two_servers
from syncpoint.coordinator.cli.output import stdout_console
from tests.shop.town import open_town
from tests.shop.trial import Result, Trial


def trial(kills: int, seed: int, clients: int, *, kafka: bool, etcd: bool) -> Result:
    """One run on servers of its own."""
    with (
        tempfile.TemporaryDirectory(prefix="syncpoint-shop-") as folder,
        run_two_servers() as servers,
        open_town(Path(folder), servers, kafka=kafka, etcd=etcd) as town,
    ):
        began = time.monotonic()
        course = Trial(town, kills, seed, clients)
        asyncio.run(course.run())
        return course.judge(time.monotonic() - began)


def main() -> int:
    parser = argparse.ArgumentParser(prog="python -m tests.shop")
    parser.add_argument("--kills", type=int, default=20)
    parser.add_argument("--seed", type=int, default=None)
    parser.add_argument("--clients", type=int, default=8)
    parser.add_argument("--kafka", action="store_true", help="stock tells a topic as well")
    parser.add_argument("--etcd", action="store_true", help="the log in etcd instead of a file")
    wanted = parser.parse_args()
    seed = random.randrange(1_000_000) if wanted.seed is None else wanted.seed
    narrator = DemoReporter(stdout_console())
    narrator.title("A shop of three services, and everything in it is killed")
    narrator.paragraph(
        f"""orders, payments and stock have a database each and share a log. {wanted.clients}
        customers order; {wanted.kills} times somebody dies. The seed is {seed}."""
    )
    result = trial(wanted.kills, seed, wanted.clients, kafka=wanted.kafka, etcd=wanted.etcd)
    rows = [(place, str(count)) for place, count in sorted(result.deaths.items())]
    narrator.table(build_comparison_table("Killed", ["times"], rows))
    told = result.told
    rows = [
        ("orders that customers were told are placed", f"{len(told.committed):,}"),
        ("that nothing happened", f"{len(told.aborted):,}"),
        ("without an answer", f"{len(told.unknown):,}"),
        ("orders in every database" + " and the topic" * wanted.kafka, f"{result.orders:,}"),
        ("seconds under load", f"{result.seconds:.0f}"),
        ("seconds until nothing was in doubt", f"{result.settled:.1f}"),
    ]
    narrator.table(build_comparison_table("Counted", [""], rows))
    for line in result.wrong:
        narrator.failure(line)
    if not result.wrong:
        narrator.success("Nothing is lost, split, doubled or left in doubt.")
    return 1 if result.wrong else 0


if __name__ == "__main__":
    raise SystemExit(main())
