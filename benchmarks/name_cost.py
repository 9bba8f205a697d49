"""Measure the CPU that names, keys, labels and trace ids add to a transfer.

    python -m benchmarks.name_cost

A transfer updates two PostgreSQL databases, with the log in SQLite. The variants alternate in
random order, one transfer at a time, and each figure is a median of the process's CPU time.

Labels and the trace id are optional, so the first table compares whole transfers. Its row `control`
repeats the plain transfer, and shows the noise. The function and the service cannot be left out,
and a key also adds log writes, so the second table times the naming work alone, including the
larger record. It runs once after each transfer, with cold processor caches. The third table has the
same work in a tight loop, which is the lower bound.
"""

from __future__ import annotations

import argparse
import asyncio
import random
import tempfile
import time
from collections import defaultdict
from contextlib import nullcontext
from statistics import median
from uuid import uuid4

from msgspec.structs import replace
from opentelemetry import trace

from syncpoint import Coordinator
from syncpoint.coordinator import tracing
from syncpoint.coordinator.engine.driver import TransactionDriver
from syncpoint.coordinator.engine.names import NameKind
from syncpoint.coordinator.log import codec
from syncpoint.coordinator.model import ABORT, LogId, id_floor
from syncpoint.coordinator.protocol import TransactionStateMachine
from syncpoint.coordinator.transaction.labels import check_labels
from syncpoint.participants.postgres.embedded import EmbeddedServer
from syncpoint.postgres import PostgreSQL
from tests.support.servers.postgres import query

SPAN = trace.NonRecordingSpan(trace.SpanContext(1 << 100, 1, is_remote=False))
REQUEST, LOG, TRANSACTION = uuid4(), LogId("0" * 16), id_floor(1)
WORK = {
    "function and service": (),
    "+ key": ("key",),
    "+ trace id": ("trace",),
    "+ three labels": ("labels",),
    "all": ("key", "trace", "labels"),
}


def get_labels(order: int) -> dict[str, object]:
    return {"order": f"order-{order}", "amount": order, "request": REQUEST}


def encode_record(description: bytes = b"") -> bytes:
    return codec.encode(ABORT, b"", log=LOG, transaction=TRANSACTION, description=description)


def name_and_encode(driver, parts: tuple[str, ...], order: int) -> bytes:
    """Do what a transaction with two branches does for its names, and return its record."""
    labels = check_labels(get_labels(order)) if "labels" in parts else {}
    key, engine = "payment-4711" if "key" in parts else "", driver.context
    driver.name = engine.names.register("transfer", NameKind.KEYED if key else NameKind.PLAIN)
    driver.description, driver.payloads = driver.name.description, engine.payloads
    if key or labels:
        driver.description = replace(driver.description, key=key, labels=labels, saga="", step="")
    if trace_id := tracing.get_trace_id(driver):
        driver.description = replace(driver.description, trace_id=trace_id)
    for _ in range(2):
        _ = next(engine.branch_prefixes) + driver.name.branch_suffix
    return encode_record(driver.encode_description(is_abort=False))


def time_call(function, *args) -> int:
    began = time.thread_time_ns()
    function(*args)
    return time.thread_time_ns() - began


async def measure(coordinator: Coordinator, databases: list[PostgreSQL], count: int) -> None:
    async def transfer(order: int) -> None:
        for database in databases:
            connection = await database.connection()
            await connection.execute("UPDATE account SET balance = balance + %s", (order % 2,))

    plain = coordinator.transactional()(transfer)
    labelled = coordinator.transactional(labels=get_labels)(transfer)
    variants = [
        ("plain", plain, False),
        ("control", plain, False),
        ("trace id", plain, True),
        ("three labels", labelled, False),
        ("both", labelled, True),
    ]
    whole, alone = defaultdict(list), defaultdict(list)
    driver = TransactionDriver(coordinator.engine(), TransactionStateMachine(TRANSACTION))
    for order in range(count):
        for name, function, is_traced in random.sample(variants, len(variants)):
            with trace.use_span(SPAN) if is_traced else nullcontext():
                began = time.process_time_ns()
                await function(order)
                whole[name].append(time.process_time_ns() - began)
            work = random.choice([*WORK, "unnamed"])
            with trace.use_span(SPAN) if "trace" in WORK.get(work, ()) else nullcontext():
                call = (name_and_encode, driver, WORK[work], order) if work in WORK else ()
                alone[work].append(time_call(*call or (encode_record,)))
    total = median(whole.pop("plain"))
    print(f"A plain transfer took {total / 1000:.0f} us of CPU.")
    print_table("whole transfer", {name: whole[name] for name, *_ in variants[1:]}, total, total)
    print_table(
        "naming work", {name: alone[name] for name in WORK}, median(alone["unnamed"]), total
    )
    looped = {name: [] for name in WORK}
    for name, parts in WORK.items():
        with trace.use_span(SPAN) if "trace" in parts else nullcontext():
            looped[name] += (time_call(name_and_encode, driver, parts, n) for n in range(count))
    unnamed = median(time_call(encode_record) for _ in range(count))
    print_table("naming work in a loop", looped, unnamed, total)
    with trace.use_span(SPAN):
        longest = len(name_and_encode(driver, WORK["all"], count)) - len(encode_record())
    shortest = len(name_and_encode(driver, (), count)) - len(encode_record())
    print(f"\nThe record grows by {shortest} to {longest} bytes.")


def print_table(title: str, samples: dict[str, list[int]], baseline: float, total: float) -> None:
    print(f"\n| {title} | added CPU, us | of a transfer |\n|---|--:|--:|")
    for name, times in samples.items():
        added = median(times) - baseline
        print(f"| {name} | {added / 1000:.1f} | {added / total:.1%} |")


async def run(server: EmbeddedServer, directory: str, count: int) -> None:
    databases = []
    for name in ("accounts", "ledger"):
        url = server.create_database(name)
        query(url, "CREATE TABLE account AS SELECT 0 AS balance")
        databases.append(PostgreSQL(name, url))
    coordinator = Coordinator(
        f"sqlite:///{directory}/log.db", cluster="shop", participants=databases
    )
    async with coordinator:
        await measure(coordinator, databases, count)


def main() -> None:
    parser = argparse.ArgumentParser(prog="python -m benchmarks.name_cost")
    parser.add_argument("--count", type=int, default=2000, help="transfers of each variant")
    count = parser.parse_args().count
    with EmbeddedServer() as server, tempfile.TemporaryDirectory() as directory:
        asyncio.run(run(server, directory, count))


if __name__ == "__main__":
    main()
