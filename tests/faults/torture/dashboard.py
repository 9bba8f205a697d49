"""The dashboard under load.

    python -m tests.faults.torture.dashboard --transactions 50000 --streams 50

The daemon's application serves many in-doubt transactions with constant turnover. A client measures
page loads, filters, event delays and the daemon's memory.
"""

from __future__ import annotations

import argparse
import asyncio
import itertools
import re
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import httpx

from syncpoint._operations.server.access.tokens import Role
from syncpoint._operations.server.daemon import DaemonHTTPServer, listen
from syncpoint.coordinator.model import TransactionId, id_time_ms
from syncpoint.coordinator.runtime.scheduling import now_ms
from tests.faults.timing import pace
from tests.support.operations.dashboard import API, DashboardHarness
from tests.support.waiting import until

SAMPLES = 40
TICK_SECONDS = 0.1
WARM_EVENTS = 4
"""The daemon's first polls of this many transactions are slower."""
PROBE_EVERY_TICKS = 7
"""Chosen to be out of step with the daemon's polls."""


async def serve(transactions: int, changes: int) -> None:
    """Serve until killed. The first line of output has the address and a token."""
    with tempfile.TemporaryDirectory() as directory, listen("127.0.0.1", 0) as listener:
        harness = DashboardHarness(Path(directory))
        await harness.coordinator.open(sweep=False)
        harness.server.context.health.unready_reason = ""
        for _ in range(transactions):
            harness.leave(harness.stock)
        serving = asyncio.create_task(
            DaemonHTTPServer(harness.server.app, None).serve(sockets=[listener])
        )
        watching = asyncio.create_task(harness.server.context.poller.run())
        host, port = listener.getsockname()[:2]
        print(f"http://{host}:{port} {harness.server.token(Role.READER, 'load')}", flush=True)
        ticks = itertools.count(1)
        while not (serving.done() or watching.done()):
            await pace(TICK_SECONDS)
            for _ in range(int(changes * TICK_SECONDS)):
                harness.stock.prepared.pop(next(iter(harness.stock.prepared)))
                harness.leave(harness.stock)
            if next(ticks) % PROBE_EVERY_TICKS == 0:
                harness.leave(harness.bins)


@contextmanager
def served(transactions: int, changes: int) -> Iterator[tuple[str, str]]:
    command = [sys.executable, "-m", __spec__.name, "--serve"]
    command += ["--transactions", str(transactions), "--changes", str(changes)]
    with subprocess.Popen(command, stdout=subprocess.PIPE, text=True) as process:
        assert process.stdout is not None
        try:
            url, _, token = process.stdout.readline().strip().partition(" ")
            yield url, token
        finally:
            process.kill()


async def consume_events(client: httpx.AsyncClient) -> None:
    """Consume the event stream, like a background browser tab."""
    async with client.stream("GET", "/events", timeout=None) as response:
        async for _ in response.aiter_bytes():
            pass


async def measure_event_delay(client: httpx.AsyncClient, delays: list[float]) -> None:
    """Reload the page on each event, as `live.js` does.

    Record the age of each probe transaction when it first appears.
    """
    seen: set[str] = set()
    events = itertools.count(1)
    async with client.stream("GET", "/events", timeout=None) as response:
        async for line in response.aiter_lines():
            if not line.startswith("data: "):
                continue
            page = (await client.get("/transactions?participant=bins&limit=500")).text
            visible = set(re.findall(r'id="t-([0-9a-f-]+)"', page))
            new = visible - seen if next(events) > WARM_EVENTS else ()
            delays += [(now_ms() - id_time_ms(TransactionId(item))) / 1000 for item in new]
            seen = visible


async def measure(url: str, token: str, streams: int) -> dict[str, float]:
    """Return the second-slowest latency of each page, the event delays, and memory in MB."""
    headers = {"Authorization": f"Bearer {token}"}
    limits = httpx.Limits(max_connections=streams + 10)
    async with httpx.AsyncClient(
        base_url=url, headers=headers, timeout=60, limits=limits, trust_env=False
    ) as client:

        async def count_listed() -> int:
            return (await client.get(f"{API}/transactions")).json()["matching"]

        await until(count_listed)
        delays: list[float] = []
        tasks = [asyncio.create_task(consume_events(client)) for _ in range(streams - 1)]
        tasks.append(asyncio.create_task(measure_event_delay(client, delays)))
        results: dict[str, float] = {}
        paths = {
            "first page": "/transactions",
            "filter": "/transactions?participant=stock&older_than=1&state=in-doubt",
            "overview": "/",
        }
        for name, path in paths.items():
            took = []
            for _ in range(SAMPLES):
                started = time.monotonic()
                (await client.get(path)).raise_for_status()
                took.append(time.monotonic() - started)
                await pace(TICK_SECONDS)
            results[name] = sorted(took)[-2]
        for task in tasks:
            task.cancel()
        await asyncio.gather(*tasks, return_exceptions=True)
        results["event, median"] = sorted(delays)[len(delays) // 2]
        results["event, latest"] = max(delays)
        lines = (await client.get("/metrics")).text.splitlines()
        memory = next(item for item in lines if item.startswith("process_resident_memory_bytes "))
        results["megabytes"] = float(memory.split()[1]) / 1e6
        return results


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--transactions", type=int, default=50_000)
    parser.add_argument("--changes", type=int, default=500, help="so many a second")
    parser.add_argument("--streams", type=int, default=50)
    parser.add_argument("--serve", action="store_true", help=argparse.SUPPRESS)
    options = parser.parse_args()
    if options.serve:
        asyncio.run(serve(options.transactions, options.changes))
        return
    with served(options.transactions, options.changes) as (url, token):
        for name, value in asyncio.run(measure(url, token, options.streams)).items():
            print(f"{name:14} {value:8.3f}")


if __name__ == "__main__":
    main()
