"""Measure a worker's memory and a takeover beside many sleeping sagas.

    python -m benchmarks.sleeping_sagas --sagas 200000
    python -m benchmarks.sleeping_sagas --log postgresql

The log is filled in bulk with copies of a saga that a real worker has unloaded. A first worker
starts one more, which sleeps for 70 s, and is killed just before that is due. A second worker then
opens the log. Both export metrics, so that the census runs. The exit status is 1 if a worker needs
200 MB, or the saga runs more than 5 s after the kill.
"""

from __future__ import annotations

import argparse
import asyncio
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterator
from contextlib import ExitStack
from pathlib import Path

from benchmarks.log_scale import start_store
from syncpoint import Coordinator, Sagas
from syncpoint.coordinator.log import open_log
from syncpoint.coordinator.log.base import LogIdentity
from syncpoint.coordinator.log.codec import pack_transaction
from syncpoint.coordinator.log.journal import SagaRun
from syncpoint.coordinator.log.kv import journals
from syncpoint.coordinator.log.kv.copy import import_log
from syncpoint.coordinator.log.kv.store import Keyspace
from syncpoint.coordinator.log.sqlite.copy import KEYSPACE, open_importer
from syncpoint.coordinator.model import LogId, id_floor, id_time_ms
from syncpoint.coordinator.stores.operations import Put
from syncpoint.saga.core.model import JournalEntry
from syncpoint.saga.journal import codec
from syncpoint.saga.journal.store import read_entries
from tests.support.coordinator.job_costs import write_in_bulk

PROBE_SECONDS = 70.0
KILL_AHEAD_SECONDS = 0.3
MAX_MEGABYTES = 200
MAX_DELAY = 5.0

Template = tuple[SagaRun, list[JournalEntry]]


def build_service(url: str):
    coordinator = Coordinator(url, cluster="shop")
    sagas = Sagas(coordinator, service="shop")

    @sagas.step(harmless=True)
    async def remind() -> None:
        print(time.time(), flush=True)

    @sagas.saga
    async def reminder(seconds: float) -> None:
        await asyncio.sleep(seconds)
        await remind()

    return coordinator, sagas, reminder


async def record_template() -> Template:
    coordinator, sagas, reminder = build_service("memory:")
    async with coordinator:
        handle = await reminder.start(30 * 86_400.0)
        journal = sagas._runtime.engine().journal
        while not (run := await journal.find_saga(handle.id)).due_ms:
            await asyncio.sleep(0.1)
        return run, await read_entries(journal, run.start.run)


def generate(template: Template, size: int, layout: Keyspace) -> Iterator[Put]:
    original, entries = template
    record = codec.decode_start(original.start.body, run=original.start.run)
    name = original.start.definition
    first_ms = id_time_ms(original.start.run) - size
    for number in range(size):
        saga = f"reminder-{number}"
        run = id_floor(first_ms + number)
        packed = pack_transaction(run)
        body = codec.encode_start(record, run=run)
        yield Put(layout.runs.key(packed), journals.encode_run(saga, name, body, b""))
        yield Put(layout.sagas.key(saga.encode()), packed)
        for index, entry in enumerate(entries):
            data = codec.encode_entry(entry, run=run, number=index)
            yield Put(journals.entry_key(packed, index, layout), data)
        due_time = journals.encode_due_time(original.due_ms, len(entries))
        yield Put(layout.active_runs.key(packed), due_time)
        yield Put(journals.due_key(packed, original.due_ms, layout), name.encode())


async def fill(url: str, size: int) -> None:
    template = await record_template()
    if url.startswith("sqlite:"):
        start = LogIdentity(LogId("0" * 16), 1), pack_transaction(id_floor(1))
        pairs = ((put.key, put.value) for put in generate(template, size, KEYSPACE))
        with open_importer(Path(url.removeprefix("sqlite:///"))) as file:
            await import_log(file, start, pairs, lambda _: None)
    log, _ = open_log(url)
    await log.open()
    try:
        if not url.startswith("sqlite:"):
            await write_in_bulk(log, generate(template, size, log.layout))
        assert await log.count_waiting(template[0].due_ms - 1) == size
    finally:
        await log.close()


async def work(url: str) -> None:
    """Open the log after a line of input. If that says so, start a saga and print its due time."""
    coordinator, _, reminder = build_service(url)
    order = sys.stdin.readline().strip()
    async with coordinator:
        coordinator._require_engine().stats.sagas.is_exported = True
        if order == "start":
            print(time.time() + PROBE_SECONDS, flush=True)
            await reminder.start(PROBE_SECONDS)
        await asyncio.to_thread(sys.stdin.read)


def launch(url: str, stack: ExitStack) -> subprocess.Popen[str]:
    command = [sys.executable, "-m", "benchmarks.sleeping_sagas", "--worker", url]
    pipe = subprocess.PIPE
    worker = stack.enter_context(subprocess.Popen(command, stdin=pipe, stdout=pipe, text=True))
    stack.callback(worker.kill)
    return worker


def read_megabytes(worker: subprocess.Popen[str]) -> float:
    return int(subprocess.check_output(["ps", "-o", "rss=", "-p", str(worker.pid)])) / 1024


def measure(url: str, stack: ExitStack) -> bool:
    first = launch(url, stack)
    second = launch(url, stack)
    print("start", file=first.stdin, flush=True)
    kill_at = float(first.stdout.readline()) - KILL_AHEAD_SECONDS
    megabytes = 0.0
    while (remaining := kill_at - time.time()) > 0:
        megabytes = max(megabytes, read_megabytes(first))
        time.sleep(min(remaining, 1.0))
    first.kill()
    killed_at = time.time()
    print("take over", file=second.stdin, flush=True)
    delay = float(second.stdout.readline()) - killed_at
    successor = read_megabytes(second)
    print(f"worker's memory: at most {megabytes:.0f} MB; its successor's: {successor:.0f} MB")
    print(f"the due saga ran {delay:.2f} s after the kill")
    return max(megabytes, successor) < MAX_MEGABYTES and delay <= MAX_DELAY


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__.partition("\n")[0])
    parser.add_argument("--sagas", type=int, default=200_000)
    parser.add_argument("--log", default="sqlite", help="or postgresql, etcd, paxos and so on")
    parser.add_argument("--worker", help=argparse.SUPPRESS)
    options = parser.parse_args()
    if options.worker:
        return asyncio.run(work(options.worker))
    with ExitStack() as stack:
        if options.log == "sqlite":
            url = f"sqlite:///{stack.enter_context(tempfile.TemporaryDirectory())}/log.db"
        else:
            url = start_store(options.log, stack)
        began = time.perf_counter()
        asyncio.run(fill(url, options.sagas))
        seconds = time.perf_counter() - began
        print(f"{options.sagas:,} sleeping sagas, written in {seconds:.0f} s", flush=True)
        sys.exit(0 if measure(url, stack) else 1)


if __name__ == "__main__":
    main()
