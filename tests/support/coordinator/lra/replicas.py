"""Daemons that share a log, behind a small proxy that fails over between them."""

from __future__ import annotations

import asyncio
import signal
import sys
from asyncio.subprocess import Process
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Any

import httpx

from tests.support.participants.http.services import serving

CONFIGURATION = """\
cluster = "shop"
log = "sqlite:///log.db"

[serve]
open_lra = true
"""
WAIT_TIMEOUT = 60.0
POLL_INTERVAL = 0.1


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
        async with asyncio.timeout(WAIT_TIMEOUT), httpx.AsyncClient() as client:
            while not self.url:
                await asyncio.sleep(POLL_INTERVAL)
                output = self._output.read_text("utf-8")[size:]
                url = output.partition("listening on ")[2].split("\n")[0] if "\n" in output else ""
                if url:
                    response = await client.get(f"{url}/readyz")
                    self.url = url if response.status_code == 200 else ""

    async def kill(self) -> None:
        """Kill the daemon with SIGKILL."""
        self.url = ""
        if self.process is not None and self.process.returncode is None:
            self.process.send_signal(signal.SIGKILL)
            await self.process.wait()


class Replicas:
    """The failover proxy and its daemons. `kills` counts the active daemons that were killed."""

    def __init__(self, directory: Path, count: int) -> None:
        (directory / "syncpoint.toml").write_text(CONFIGURATION)
        self.url = ""
        self.kills = 0
        self._replicas = [Replica(directory, number) for number in range(count)]
        self._client = httpx.AsyncClient(timeout=WAIT_TIMEOUT, trust_env=False)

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
        async with asyncio.timeout(WAIT_TIMEOUT):
            while True:
                for replica in self._alive[:1]:
                    try:
                        response = await self._client.request(
                            scope["method"],
                            replica.url + target,
                            headers=scope["headers"],
                            content=body,
                        )
                        if response.status_code != 503:
                            return response
                    except httpx.TransportError:
                        pass  # it was killed: fail over
                await asyncio.sleep(POLL_INTERVAL)

    async def kill_one(self) -> None:
        """Wait for a spare daemon, then kill and restart the active one."""
        while len(self._alive) < 2:
            await asyncio.sleep(POLL_INTERVAL)
        killed = self._alive[0]
        self._replicas.remove(killed)
        self._replicas.append(killed)
        await killed.kill()
        self.kills += 1
        await killed.start()

    async def keep_killing(self, seconds: float) -> None:
        """Kill the active daemon every `seconds` seconds."""
        while True:
            await asyncio.sleep(seconds)
            await self.kill_one()


@asynccontextmanager
async def replicas(folder: Path, count: int, *, kill_every: float = 0) -> AsyncIterator[Replicas]:
    """Run `count` daemons, and kill one every `kill_every` seconds if that is set."""
    group = Replicas(folder, count)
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
