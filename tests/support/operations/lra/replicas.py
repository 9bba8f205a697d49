"""Daemons that share a log, behind a small proxy that fails over between them."""

from __future__ import annotations

import asyncio
import signal
import sys
from asyncio.subprocess import Process
from collections.abc import AsyncIterator, Sequence
from contextlib import asynccontextmanager, suppress
from pathlib import Path
from typing import Any

import httpx

from tests.support.participants.http.services import serving
from tests.support.waiting import PATIENCE, until

CONFIGURATION = """\
cluster = "shop"
log = "sqlite:///log.db"

[serve]
open_lra = true
lra_callbacks = {callbacks}
"""


def write_configuration(directory: Path, callbacks: Sequence[str]) -> None:
    """Write the syncpoint.toml of daemons that call the participants at these URLs."""
    (directory / "syncpoint.toml").write_text(CONFIGURATION.format(callbacks=list(callbacks)))


class Replica:
    """One daemon, which can be killed and restarted."""

    def __init__(self, directory: Path, number: int) -> None:
        self.url = ""
        self.process: Process | None = None
        self._directory = directory
        self._output = directory / f"daemon-{number}.log"

    async def start(self) -> None:
        """Start the daemon and wait until it is ready."""
        self.url = ""
        command = [sys.executable, "-m", "syncpoint", "serve", "--port", "0"]
        size = self._output.stat().st_size if self._output.exists() else 0
        with self._output.open("ab") as file:
            self.process = await asyncio.create_subprocess_exec(
                *command, cwd=self._directory, stdout=file, stderr=file
            )

        def find_url() -> str:
            output = self._output.read_text("utf-8")[size:]
            url, newline, _ = output.partition("listening on ")[2].partition("\n")
            return url if newline else ""

        async def is_ready() -> bool:
            return (await client.get(f"{url}/readyz")).status_code == 200

        url = await until(find_url)
        async with httpx.AsyncClient() as client:
            await until(is_ready)
        self.url = url

    async def kill(self) -> None:
        """Kill the daemon with SIGKILL."""
        self.url = ""
        if self.process is not None and self.process.returncode is None:
            self.process.send_signal(signal.SIGKILL)
            await self.process.wait()


class Replicas:
    """The failover proxy and its daemons. `kills` counts the active daemons that were killed."""

    def __init__(self, directory: Path, count: int, callbacks: Sequence[str]) -> None:
        write_configuration(directory, callbacks)
        self.url = ""
        self.kills = 0
        self._replicas = [Replica(directory, number) for number in range(count)]
        self._client = httpx.AsyncClient(timeout=PATIENCE, trust_env=False)

    @property
    def _alive(self) -> list[Replica]:
        return [replica for replica in self._replicas if replica.url]

    async def __call__(self, scope: Any, receive: Any, send: Any) -> None:
        body = b""
        while True:
            message = await receive()
            body += message.get("body", b"")
            if not message.get("more_body"):
                break
        response = await self._forward(scope, body)
        headers = [
            header for header in response.headers.raw if header[0].lower() != b"transfer-encoding"
        ]
        start = {"type": "http.response.start", "status": response.status_code, "headers": headers}
        await send(start)
        await send({"type": "http.response.body", "body": response.content})

    async def _forward(self, scope: Any, body: bytes) -> httpx.Response:
        """Forward a request until a daemon responds."""
        target = scope["raw_path"].decode() + "?" * bool(scope["query_string"])
        target += scope["query_string"].decode()

        async def try_active_daemon() -> httpx.Response | None:
            for replica in self._alive[:1]:
                with suppress(httpx.TransportError):  # it was killed: fail over
                    response = await self._client.request(
                        scope["method"],
                        replica.url + target,
                        headers=scope["headers"],
                        content=body,
                    )
                    if response.status_code != 503:
                        return response
            return None

        return await until(try_active_daemon)

    async def kill_one(self) -> None:
        """Wait for a spare daemon, then kill and restart the active one."""
        await until(lambda: len(self._alive) >= 2)
        killed = self._alive[0]
        self._replicas.remove(killed)
        self._replicas.append(killed)
        await killed.kill()
        self.kills += 1
        await killed.start()

    async def keep_killing(self, seconds: float) -> None:
        """Kill the active daemon every `seconds` seconds."""
        while True:
            await asyncio.sleep(seconds)  # timing: paces the faults
            await self.kill_one()


@asynccontextmanager
async def replicas(
    folder: Path, count: int, callbacks: Sequence[str], *, kill_every: float = 0
) -> AsyncIterator[Replicas]:
    """Run `count` daemons, and kill one every `kill_every` seconds if that is set."""
    group = Replicas(folder, count, callbacks)
    killing: asyncio.Task[None] | None = None
    try:
        await asyncio.gather(*(replica.start() for replica in group._replicas))
        async with serving(group) as url:
            group.url = f"{url}/lra-coordinator"
            if kill_every:
                killing = asyncio.create_task(group.keep_killing(kill_every))
            yield group
            if killing is not None:
                killing.cancel()
                await asyncio.wait({killing})
    finally:
        await asyncio.gather(*(replica.kill() for replica in group._replicas))
        await group._client.aclose()
