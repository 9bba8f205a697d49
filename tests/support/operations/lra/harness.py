"""In-process LRA coordinators, and mock participants with scripted responses."""

from __future__ import annotations

import asyncio
import re
from collections import defaultdict
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Any

import httpx
import msgspec

from syncpoint import Coordinator, Settings
from syncpoint._operations.lra.allowlist import CallbackAllowlist
from syncpoint._operations.lra.manager import LRAManager
from syncpoint._operations.server.access.authenticator import Authenticator
from syncpoint._operations.server.access.state_dir import StateDirectory
from syncpoint._operations.server.access.tokens import Principal, Role
from syncpoint._operations.server.api.endpoints import APIContext
from syncpoint._operations.server.api.lra import LRACoordinatorAPI
from syncpoint._operations.server.app import create_app
from syncpoint._operations.server.health import HealthMonitor
from syncpoint.coordinator.config import ServerConfig

SETTINGS = Settings(sweep_interval=0.05, heartbeat_interval=0.05)
BASE = "http://127.0.0.1:7979/lra-coordinator"
ALL = "complete compensate status forget after"


class RecordedCall(msgspec.Struct, frozen=True):
    """A request that a mock participant received."""

    who: str
    what: str
    method: str
    headers: dict[str, str]
    body: str


class MockParticipants:
    """An ASGI application with any number of participants, each at /NAME/CALLBACK.

    `answers` maps "NAME CALLBACK" to a list of (status, body). Each is used once, and the last one
    repeats. Participants in `hanging` never respond.
    """

    def __init__(self) -> None:
        self.url = ""
        self.calls: list[RecordedCall] = []
        self.hanging: set[str] = set()
        self.answers: defaultdict[str, list[tuple[int, str]]] = defaultdict(lambda: [(200, "")])

    @property
    def call_names(self) -> list[str]:
        """The calls as "NAME CALLBACK", in order."""
        return [f"{call.who} {call.what}" for call in self.calls]

    def link(self, who: str, what: str = ALL) -> str:
        """Return the Link header with which a participant joins."""
        return ", ".join(
            f'<{self.url}/{who}/{callback}>; rel="{callback}"' for callback in what.split()
        )

    async def __call__(self, scope: Any, receive: Any, send: Any) -> None:
        body = b""
        while True:
            message = await receive()
            body += message.get("body", b"")
            if not message.get("more_body"):
                break
        _, who, what = scope["path"].split("/")
        headers = {name.decode(): value.decode() for name, value in scope["headers"]}
        self.calls.append(RecordedCall(who, what, scope["method"], headers, body.decode()))
        if who in self.hanging:
            await asyncio.Event().wait()
        responses = self.answers[f"{who} {what}"]
        status, text = responses.pop(0) if len(responses) > 1 else responses[0]
        location = [(b"location", text.encode())] if text.startswith("/") else []
        length = [(b"content-length", str(len(text)).encode())]
        start = {"type": "http.response.start", "status": status, "headers": location + length}
        await send(start)
        await send({"type": "http.response.body", "body": text.encode()})


class AnyPortAllowlist(CallbackAllowlist):
    """Lists every port of 127.0.0.1, since tests start participants after their coordinator."""

    def rejection_reason(self, url: str) -> str:
        prefixes = re.findall(r"^https?://127\.0\.0\.1(?::\d+)?/", url)
        return CallbackAllowlist(prefixes).rejection_reason(url)


class LRATestClient(httpx.AsyncClient):
    """An HTTP client of one in-process coordinator. `keeper` is that coordinator's manager."""

    def __init__(self, directory: Path, log: str, **options: Any) -> None:
        codec = options.pop("payload_codec", None)
        self.coordinator = Coordinator(log, cluster="shop", settings=SETTINGS, payload_codec=codec)
        access = StateDirectory(directory / "access")
        is_open = options.setdefault("is_open", True)
        authenticator = Authenticator(
            access, ServerConfig(open_lra=is_open, hosts=options.pop("hosts", ()))
        )
        self.interface = LRACoordinatorAPI(
            access.audit, proxied_hosts=authenticator.hosts, **options
        )
        if "callbacks" not in options:
            self.interface.allowlist = AnyPortAllowlist()
        context = APIContext(self.coordinator, HealthMonitor(self.coordinator), access.audit)
        self.access = access
        self.app = create_app(context, authenticator, self.interface)
        super().__init__(transport=httpx.ASGITransport(self.app), base_url=BASE, timeout=60)

    @property
    def keeper(self) -> LRAManager:
        assert self.interface.manager is not None
        return self.interface.manager

    def token(self, role: Role) -> dict[str, str]:
        by = Principal("tests", Role.ADMIN, "terminal")
        return {"Authorization": f"Bearer {self.access.create_token(by, role, role, 1)[1]}"}

    async def begin(self, **query: object) -> str:
        response = await self.post("/start", params={"ClientID": "shop", **query})
        assert response.status_code == 201, response.text
        return response.text

    async def join(self, lra: str, link: str, **headers: str) -> httpx.Response:
        return await self.put(lra, headers={"Link": link, **headers})

    async def close_action(self, lra: str) -> str:
        return (await self.put(f"{lra.partition('?')[0]}/close")).text

    async def cancel(self, lra: str) -> str:
        return (await self.put(f"{lra.partition('?')[0]}/cancel")).text

    async def status(self, lra: str) -> str:
        return (await self.get(f"{lra.partition('?')[0]}/status")).text


@asynccontextmanager
async def lra_coordinator(
    folder: Path, log: str = "memory:", **options: Any
) -> AsyncIterator[LRATestClient]:
    """Run an LRA coordinator, and yield its client."""
    async with LRATestClient(folder, log, **options) as client, client.coordinator:
        client.interface.start(client.coordinator)
        try:
            yield client
        finally:
            await client.interface.stop()
