"""The dashboard under load: `python -m tests.torture.dashboard --transactions 50000 --streams 50`.

A daemon's application with so many transactions in doubt, of which some end and others come all the
time, and a visitor that measures: pages, filters, how late events are, and the daemon's memory.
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

from syncpoint.coordinator.engine.engine import now_ms
from syncpoint.coordinator.model import TransactionId, id_time_ms
from syncpoint.coordinator.server.access.principal import Role
from syncpoint.coordinator.server.daemon import DaemonHTTPServer
from syncpoint.coordinator.server.listener import listen
from tests.support.dashboard_place import API, Place

LOOKS = 40
TICK_SECONDS = 0.1
WARM_EVENTS = 4
"""The first looks of a daemon at so many transactions take longer."""
PROBE_EVERY_TICKS = 7
"""Out of step with the looks of the daemon."""


async def serve(transactions: int, changes: int) -> None:
    """Answer until killed; the first line of the output has the address and a token."""
    with tempfile.TemporaryDirectory() as folder, listen("127.0.0.1", 0) as listener:
        place = Place(Path(folder))
        await place.coordinator.open(sweep=False)
        place.house.desk.health.obstacle = ""
        for _ in range(transactions):
            place.leave(place.stock)
        serving = asyncio.create_task(
            DaemonHTTPServer(place.house.app, None).serve(sockets=[listener])
        )
        watching = asyncio.create_task(place.house.desk.poller.run())
        host, port = listener.getsockname()[:2]
        print(f"http://{host}:{port} {place.house.token(Role.READER, 'load')}", flush=True)
        ticks = itertools.count(1)
        while not (serving.done() or watching.done()):
            await asyncio.sleep(TICK_SECONDS)
            for _ in range(int(changes * TICK_SECONDS)):
                place.stock.prepared.pop(next(iter(place.stock.prepared)))
                place.leave(place.stock)
            if next(ticks) % PROBE_EVERY_TICKS == 0:
                place.leave(place.bins)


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


async def listen_to(visitor: httpx.AsyncClient) -> None:
    """A browser's stream, of one that nobody looks at just now."""
    async with visitor.stream("GET", "/events", timeout=None) as answer:
        async for _ in answer.aiter_bytes():
            pass


async def look_on(visitor: httpx.AsyncClient, late: list[float]) -> None:
    """As `live.js`: at each event load the page again; note how old a transaction is, of those that
    come one by one at a participant of their own, when the page has it for the first time."""
    seen: set[str] = set()
    events = itertools.count(1)
    async with visitor.stream("GET", "/events", timeout=None) as answer:
        async for line in answer.aiter_lines():
            if not line.startswith("data: "):
                continue
            page = (await visitor.get("/transactions?participant=bins&limit=500")).text
            shown = set(re.findall(r'id="t-([0-9a-f-]+)"', page))
            new = shown - seen if next(events) > WARM_EVENTS else ()
            late += [(now_ms() - id_time_ms(TransactionId(each))) / 1000 for each in new]
            seen = shown


async def measure(url: str, token: str, streams: int) -> dict[str, float]:
    """Seconds, of forty looks the slowest but one, and megabytes."""
    headers = {"Authorization": f"Bearer {token}"}
    limits = httpx.Limits(max_connections=streams + 10)
    async with httpx.AsyncClient(
        base_url=url, headers=headers, timeout=60, limits=limits, trust_env=False
    ) as visitor:
        while not (await visitor.get(f"{API}/transactions")).json()["matching"]:
            await asyncio.sleep(TICK_SECONDS)
        late: list[float] = []
        tasks = [asyncio.create_task(listen_to(visitor)) for _ in range(streams - 1)]
        tasks.append(asyncio.create_task(look_on(visitor, late)))
        found: dict[str, float] = {}
        asked = {
            "first page": "/transactions",
            "filter": "/transactions?participant=stock&older_than=1&state=in-doubt",
            "overview": "/",
        }
        for name, path in asked.items():
            took = []
            for _ in range(LOOKS):
                began = time.monotonic()
                (await visitor.get(path)).raise_for_status()
                took.append(time.monotonic() - began)
                await asyncio.sleep(TICK_SECONDS)
            found[name] = sorted(took)[-2]
        for task in tasks:
            task.cancel()
        await asyncio.gather(*tasks, return_exceptions=True)
        found["event, median"] = sorted(late)[len(late) // 2]
        found["event, latest"] = max(late)
        lines = (await visitor.get("/metrics")).text.splitlines()
        memory = next(each for each in lines if each.startswith("process_resident_memory_bytes "))
        found["megabytes"] = float(memory.split()[1]) / 1e6
        return found


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--transactions", type=int, default=50_000)
    parser.add_argument("--changes", type=int, default=500, help="so many a second")
    parser.add_argument("--streams", type=int, default=50)
    parser.add_argument("--serve", action="store_true", help=argparse.SUPPRESS)
    given = parser.parse_args()
    if given.serve:
        asyncio.run(serve(given.transactions, given.changes))
        return
    with served(given.transactions, given.changes) as (url, token):
        for name, value in asyncio.run(measure(url, token, given.streams)).items():
            print(f"{name:14} {value:8.3f}")


if __name__ == "__main__":
    main()
