"""Compare the CPU of keyed calls and of large values with a recorded release.

    python -m benchmarks.job_cost
    python -m benchmarks.job_cost --large --stacks django,psycopg-async

Each release has its own process and PostgreSQL server, with fsync on. They take turns, and a ratio
is the median of the rounds' ratios. A keyed call updates a row in each of two databases. An order
inserts a row and an outbox record, and no relay runs. The rows are counted afterwards. The servers'
CPU can only be read on Linux. The exit status is 1 if a target is missed.

`--large` instead measures 100 KB and 1 MB of four kinds of text, in five uses, on every stack.
`--by-hand` replaces the release with plain psycopg commits, for which there are no targets.
"""

from __future__ import annotations

import argparse
import json
import math
import os
import subprocess
import sys
import uuid
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, contextmanager
from functools import partial
from itertools import product
from statistics import median
from typing import Any, NamedTuple

import psycopg

from benchmarks.job_cost import application, by_hand
from benchmarks.job_cost.application import ROW_LENGTH, STACKS, TEXTS, USES, Job, generate_text
from syncpoint._bench.workload import servers_cpu_seconds
from syncpoint.coordinator.embedded.mysql import MARIADB, EmbeddedMySQL
from syncpoint.participants.postgres.embedded import EmbeddedServer
from tests.released import versions

CLIENTS = 32
TARGETS = {
    "Calls with an idempotency key, 32 clients": (Job("transfer", 8 * CLIENTS, CLIENTS), 1.1),
    "A row with 100 KB of text": (Job("parameter", 40, size=100_000), 1.1),
}
"""The most CPU that the application and the server may use, as a ratio to 0.9.0."""
TABLES = f"""
CREATE TABLE orders (id serial PRIMARY KEY, item text);
CREATE TABLE account (id int PRIMARY KEY, balance bigint);
INSERT INTO account SELECT generate_series(0, {CLIENTS}), 0"""
MYSQL_TABLE = "CREATE TABLE orders (id serial PRIMARY KEY, item longtext) CHARSET utf8mb4"


class Installation(NamedTuple):
    """A version of the application, and the server that only it uses."""

    program: list[str]
    variables: dict[str, str]
    server: EmbeddedServer


class CallCost(NamedTuple):
    """Milliseconds of CPU per call."""

    application: float
    total: float


def query(url: str, statement: str) -> list[Any]:
    with psycopg.connect(url) as connection:
        cursor = connection.execute(statement)
        return cursor.fetchall() if cursor.description else []


class ShopProcess:
    """An application on new databases, which runs until `exits` is closed."""

    def __init__(self, exits: ExitStack, installation: Installation, stack: str) -> None:
        program, variables, server = installation
        self._urls = [server.create_database(f"d{uuid.uuid4().hex}") for _ in range(2)]
        for url in self._urls:
            query(url, TABLES)
        shop, ledger = self._urls
        self._query_shop = partial(query, shop)
        self._server_pids = [server.process_id]
        if stack.startswith("mysql"):
            mysql = exits.enter_context(EmbeddedMySQL(MARIADB))
            mysql.create_database("shop")
            shop = mysql.url("shop")
            self._query_shop = lambda statement: mysql.query(statement, None, "shop")
            self._query_shop(MYSQL_TABLE)
            self._server_pids.append(mysql.process_id)
        command = [*program, stack, shop, ledger]
        self._process = subprocess.Popen(
            command, env=variables, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True
        )
        exits.enter_context(self._process)
        exits.callback(self._process.kill)
        self._transfers = 0
        self._rows = 0

    def measure(self, job: Job) -> CallCost:
        before = servers_cpu_seconds(self._server_pids)
        assert before is not None, "this benchmark needs Linux"
        print(json.dumps(job), file=self._process.stdin, flush=True)
        own = float(self._process.stdout.readline())
        total = own + servers_cpu_seconds(self._server_pids) - before
        if job.use == "transfer":
            self._transfers += job.calls
        else:
            rows = math.ceil(len(generate_text(job)) / ROW_LENGTH) if job.use == "rows" else 1
            self._rows += rows * job.calls
        return CallCost(1000 * own / job.calls, 1000 * total / job.calls)

    def verify(self) -> None:
        [(rows,)] = self._query_shop("SELECT count(*) FROM orders")
        assert rows == self._rows, f"{rows} of {self._rows} rows were committed"
        for url in self._urls:
            [(balance,)] = query(url, "SELECT sum(balance) FROM account")
            assert balance == self._transfers, f"{balance} of {self._transfers} were committed"


@contextmanager
def run_shops(installations: Sequence[Installation], stack: str) -> Iterator[list[ShopProcess]]:
    with ExitStack() as exits:
        shops = [ShopProcess(exits, each, stack) for each in installations]
        for shop, use in product(shops, ["parameter", "argument"]):
            shop.measure(Job(use, 8))
        yield shops
        for shop in shops:
            shop.verify()


def take_turns(shops: list[ShopProcess], job: Job, rounds: int) -> tuple[str, float]:
    """Return the cells for the application's CPU and the total, and the ratio of the totals."""
    costs: dict[ShopProcess, list[CallCost]] = {shop: [] for shop in shops}
    for number in range(rounds):
        for shop in reversed(shops) if number % 2 else shops:
            costs[shop].append(shop.measure(job))
    cells = []
    for field in CallCost._fields:
        old, new = ([getattr(cost, field) for cost in costs[shop]] for shop in shops)
        ratio = median(after / before for before, after in zip(old, new, strict=True))
        cells.append(f"{median(old):.2f} → {median(new):.2f} | {ratio:.2f}")
    return " | ".join(cells), ratio


def compare_job(installations: Sequence[Installation], job: Job, rounds: int) -> tuple[str, float]:
    with run_shops(installations, "psycopg-async") as shops:
        take_turns(shops, job, 1)  # opens the connections and prepares the statements
        return take_turns(shops, job, rounds)


def compare_targets(installations: Sequence[Installation], rounds: int) -> bool:
    """Print the table, and return True if all targets are met."""
    print("| work | application, ms | ratio | with the server, ms | ratio | target |")
    print("|---|---|---|---|---|---|")
    are_met = True
    for title, (job, target) in TARGETS.items():
        cells, ratio = compare_job(installations, job, rounds)
        print(f"| {title} | {cells} | {target} |", flush=True)
        are_met &= ratio <= target
    return are_met


def compare_by_hand(installations: Sequence[Installation], rounds: int) -> None:
    print("| work | application, ms | ratio | with the server, ms | ratio |")
    print("|---|---|---|---|---|")
    for title, (job, _) in TARGETS.items():
        cells, _ = compare_job(installations, job, rounds)
        print(f"| {title} | {cells} |", flush=True)


def compare_large(
    installations: Sequence[Installation], stacks: list[str], sizes_kb: list[int], rounds: int
) -> None:
    print("| stack | use | KB | text | application, ms | ratio | with the server, ms | ratio |")
    print("|---|---|---|---|---|---|---|---|")
    for stack in stacks:
        uses = [use for use in USES if use != "record" or not stack.startswith("mysql")]
        with run_shops(installations, stack) as shops:
            for use, size_kb, text in product(uses, sizes_kb, TEXTS):
                cells, _ = take_turns(shops, Job(use, 1, text=text, size=1000 * size_kb), rounds)
                print(f"| {stack} | {use} | {size_kb} | {text} | {cells} |", flush=True)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__.partition("\n")[0])
    parser.add_argument("--release", default="0.9.0", help="the baseline")
    parser.add_argument("--rounds", type=int, help="default: 20, or 3 with --large")
    modes = parser.add_mutually_exclusive_group()
    modes.add_argument("--large", action="store_true", help="measure large values instead")
    modes.add_argument("--by-hand", action="store_true", help="compare with plain commits")
    parser.add_argument("--stacks", default=",".join(STACKS), help="for --large")
    parser.add_argument("--kb", type=int, nargs="+", default=[100, 1000], help="for --large")
    options = parser.parse_args()
    stacks = options.stacks.split(",")
    if not STACKS.keys() >= set(stacks):
        parser.error(f"--stacks is {options.stacks}: choose from {', '.join(STACKS)}")
    script = ["-P", application.__file__]
    if options.by_hand:
        baseline = [sys.executable, "-m", by_hand.__name__], dict(os.environ)
    else:
        installed = versions.install_release(versions.HERE / options.release)
        baseline = [*versions.command(), *script], versions.environment(installed)
    # The CPU of an autovacuum worker would be subtracted from the round in which it exits.
    create_server = partial(EmbeddedServer, {"autovacuum": "off"}, max_prepared_transactions=200)
    with create_server() as first, create_server() as second:
        installations = [
            Installation(*baseline, first),
            Installation([sys.executable, *script], dict(os.environ), second),
        ]
        if options.large:
            compare_large(installations, stacks, options.kb, options.rounds or 3)
        elif options.by_hand:
            compare_by_hand(installations, options.rounds or 20)
        elif not compare_targets(installations, options.rounds or 20):
            sys.exit(1)


if __name__ == "__main__":
    main()
