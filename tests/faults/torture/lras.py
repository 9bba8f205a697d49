"""Long running actions under load while daemons and participants are killed.

    make torture-lras ACTIONS=1000 KILLS=30

Two daemons on one log stand behind a proxy, and three participants keep what they did in files.
Every third action is cancelled, the others are closed. At the end each action must have ended as
was requested, at each participant. Exit code 1 if one has not.
"""

from __future__ import annotations

import argparse
import asyncio
import math
import random
import signal
import socket
import sqlite3
import sys
import tempfile
import time
from asyncio.subprocess import Process
from collections import Counter
from contextlib import closing
from pathlib import Path

import httpx

from tests.support.operations.lra.replicas import Replicas, replicas
from tests.support.waiting import until

CONCURRENCY = 16
WAIT_TIMEOUT = 60.0


class Participant:
    """A participant process on a fixed port, which is restarted after a kill."""

    def __init__(self, directory: Path, name: str) -> None:
        with closing(socket.create_server(("127.0.0.1", 0))) as listener:
            self.port = listener.getsockname()[1]
        self.url = f"http://127.0.0.1:{self.port}"
        self.file = directory / f"{name}.db"
        self._process: Process | None = None

    async def start(self) -> None:
        command = ["-m", "tests.faults.torture.lra_participant", str(self.port), str(self.file)]
        self._process = await asyncio.create_subprocess_exec(sys.executable, *command)

    async def kill(self) -> None:
        if self._process is not None:
            self._process.send_signal(signal.SIGKILL)
            await self._process.wait()

    @property
    def link(self) -> str:
        relations = ("complete", "compensate", "status")
        return ", ".join(f'<{self.url}/{relation}>; rel="{relation}"' for relation in relations)

    def work(self) -> dict[str, tuple[str, int]]:
        """Return each action's final state here, and how often it was applied."""
        with closing(sqlite3.connect(self.file)) as database:
            rows = database.execute("SELECT action, state, times FROM work")
            return {action: (state, times) for action, state, times in rows}


class Load:
    """The workload. `requested` holds the outcome that was requested for each action."""

    def __init__(self, daemons: Replicas, participants: list[Participant], actions: int) -> None:
        self.requested: dict[str, str] = {}
        self._daemons = daemons
        self._participants = participants
        self._left = list(range(actions))
        self._client = httpx.AsyncClient(timeout=WAIT_TIMEOUT, trust_env=False)

    async def run(self) -> None:
        async with asyncio.TaskGroup() as group:
            for _ in range(CONCURRENCY):
                group.create_task(self._work())

    async def _work(self) -> None:
        while self._left:
            number = self._left.pop()
            action = await self._send("POST", f"{self._daemons.url}/start?ClientID=shop")
            for participant in self._participants:
                await self._send("PUT", action.text, {"Link": participant.link})
                await self._send(
                    "PUT", f"{participant.url}/try", {"Long-Running-Action": action.text}
                )
            operation, state = (
                ("cancel", "compensated") if number % 3 == 0 else ("close", "completed")
            )
            await self._send("PUT", f"{action.text}/{operation}")
            self.requested[action.text] = state

    async def _send(
        self, method: str, url: str, headers: dict[str, str] | None = None
    ) -> httpx.Response:
        """Send a request, retrying while its target is down."""

        async def try_once() -> httpx.Response | None:
            try:
                return await self._client.request(method, url, headers=headers)
            except httpx.TransportError:
                return None

        return (await until(try_once, timeout=WAIT_TIMEOUT)).raise_for_status()

    async def settle(self) -> None:
        """Wait until no callback is pending."""

        async def is_settled() -> bool:
            return not (await self._send("GET", f"{self._daemons.url}/recovery")).json()

        await until(is_settled, timeout=WAIT_TIMEOUT)

    async def statuses(self) -> Counter[str]:
        """Count the workload's actions by their status at the coordinator."""
        counts = Counter[str]()
        for status in ("Closed", "Cancelled", "Active"):
            listed = await self._send("GET", f"{self._daemons.url}?Status={status}")
            counts[status] = sum(entry["lraId"] in self.requested for entry in listed.json())
        return counts


async def run(directory: Path, actions: int, kills: int, seed: int) -> list[str]:
    """Run the workload with kills, and return the violations."""
    rng = random.Random(seed)
    participants = [Participant(directory, name) for name in ("orders", "stock", "payments")]
    await asyncio.gather(*(participant.start() for participant in participants))
    try:
        async with replicas(directory, 2, [each.url for each in participants]) as daemons:
            load, started = Load(daemons, participants, actions), time.monotonic()
            working = asyncio.create_task(load.run())
            for number in range(1, kills + 1):
                due = number * actions // (kills + 1)
                await until(
                    lambda due=due: len(load.requested) >= due or working.done(), timeout=math.inf
                )
                if rng.random() < 0.5:
                    await daemons.kill_one()
                else:
                    killed = rng.choice(participants)
                    await killed.kill()
                    await killed.start()
            await working
            await load.settle()
            seconds, statuses = time.monotonic() - started, await load.statuses()
            print(
                f"{actions:,} actions in {seconds:.0f} s; {daemons.kills} daemons and "
                f"{kills - daemons.kills} participants were killed; {dict(statuses)}"
            )
            return list(_find_violations(load, participants, statuses))
    finally:
        await asyncio.gather(*(participant.kill() for participant in participants))


def _find_violations(
    load: Load, participants: list[Participant], statuses: Counter[str]
) -> list[str]:
    violations, repeated = [], 0
    for participant in participants:
        work = participant.work()
        for action, state in load.requested.items():
            actual, times = work.get(action, ("nothing", 0))
            repeated += times > 1
            if actual != state:
                violations.append(
                    f"{action} is {actual} at {participant.file.stem}, and not {state}"
                )
    print(f"{repeated} callbacks of {len(participants) * len(load.requested):,} were repeated")
    if statuses["Closed"] + statuses["Cancelled"] != len(load.requested):
        violations.append(
            f"{len(load.requested)} actions ended, and the coordinator says {statuses}"
        )
    return violations


def main() -> int:
    parser = argparse.ArgumentParser(prog="python -m tests.faults.torture.lras")
    parser.add_argument("--actions", type=int, default=1000)
    parser.add_argument("--kills", type=int, default=30)
    parser.add_argument("--seed", type=int, default=1)
    options = parser.parse_args()
    with tempfile.TemporaryDirectory(prefix="syncpoint-") as directory:
        violations = asyncio.run(run(Path(directory), options.actions, options.kills, options.seed))
    print("\n".join(violations[:50]) or "Nothing was wrong.")
    return int(bool(violations))


if __name__ == "__main__":
    sys.exit(main())
