"""The shop of `examples/shop` under load while everything in it is killed.

    python -m tests.faults.shop --kills 20 [--seed 7] [--clients 8] [--kafka [--outbox]] [--etcd]

Exit code 0: nothing was lost, split, doubled or left in doubt; 1: something was.
"""

from __future__ import annotations

import argparse
import asyncio
import random
import time

from syncpoint._console import stdout_console
from syncpoint._demo.environment import run_two_servers
from syncpoint._demo.output import DemoReporter, build_comparison_table
from tests.faults.shop.environment import SERVICES, open_shop_environment
from tests.faults.shop.trial import Result, Trial

WITHOUT_OUTBOX = ("orders", "payments", "tests.faults.shop.direct_stock")


def trial(kills: int, seed: int, clients: int, *, kafka: bool, outbox: bool, etcd: bool) -> Result:
    """Run one trial on dedicated servers."""
    modules = WITHOUT_OUTBOX if kafka and not outbox else SERVICES
    with (
        run_two_servers() as servers,
        open_shop_environment(servers, kafka=kafka, etcd=etcd, modules=modules) as town,
    ):
        started = time.monotonic()
        kill_trial = Trial(town, kills, seed, clients)
        asyncio.run(kill_trial.run())
        return kill_trial.judge(time.monotonic() - started)


def main() -> int:
    parser = argparse.ArgumentParser(prog="python -m tests.faults.shop")
    parser.add_argument("--kills", type=int, default=20)
    parser.add_argument("--seed", type=int, default=None)
    parser.add_argument("--clients", type=int, default=8)
    parser.add_argument("--kafka", action="store_true", help="make stock also send to a topic")
    parser.add_argument("--outbox", action="store_true", help="send through the outbox")
    parser.add_argument("--etcd", action="store_true", help="the log in etcd instead of PostgreSQL")
    options = parser.parse_args()
    seed = random.randrange(1_000_000) if options.seed is None else options.seed
    reporter = DemoReporter(stdout_console())
    reporter.title("A shop of three services, and everything in it is killed")
    reporter.paragraph(
        f"""orders, payments and stock have a database each and share a log. {options.clients}
        customers order; {options.kills} times somebody dies. The seed is {seed}."""
    )
    result = trial(
        options.kills,
        seed,
        options.clients,
        kafka=options.kafka,
        outbox=options.outbox,
        etcd=options.etcd,
    )
    rows = [(point, str(count)) for point, count in sorted(result.deaths.items())]
    reporter.table(build_comparison_table("Killed", ["times"], rows))
    outcomes = result.outcomes
    rows = [
        ("orders that customers were told are placed", f"{len(outcomes.committed):,}"),
        ("that nothing happened", f"{len(outcomes.aborted):,}"),
        ("without an answer", f"{len(outcomes.unknown):,}"),
        ("orders in every database" + " and the topic" * options.kafka, f"{result.orders:,}"),
        ("seconds under load", f"{result.seconds:.0f}"),
        ("seconds until nothing was in doubt", f"{result.settled:.1f}"),
    ]
    reporter.table(build_comparison_table("Counted", [""], rows))
    for line in result.wrong:
        reporter.failure(line)
    if not result.wrong:
        reporter.success("Nothing is lost, split, doubled or left in doubt.")
    return 1 if result.wrong else 0


if __name__ == "__main__":
    raise SystemExit(main())
