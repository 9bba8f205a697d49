"""Send requests to the daemon's ASGI application without a socket or a process."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import httpx
from starlette.applications import Starlette

from syncpoint._operations.server.access.authenticator import Authenticator
from syncpoint._operations.server.access.state_dir import StateDirectory
from syncpoint._operations.server.access.tokens import Principal, Role
from syncpoint._operations.server.api.endpoints import APIContext
from syncpoint._operations.server.app import create_app
from syncpoint._operations.server.health import HealthMonitor
from syncpoint.coordinator.config import ServerConfig
from syncpoint.coordinator.coordinator import Coordinator

TERMINAL = Principal("tests", Role.ADMIN, "terminal")


class ServerHarness:
    """The daemon's application and its access state, over a coordinator that is not open."""

    def __init__(
        self,
        directory: Path,
        coordinator: Coordinator | None = None,
        *,
        loopback: bool = True,
        secure: bool = False,
        per_second: float = 100,
        **options: Any,
    ) -> None:
        self.folder = StateDirectory(directory / "access")
        config = ServerConfig(requests_per_second=per_second, **options)
        self.authenticator = Authenticator(self.folder, config, loopback=loopback, secure=secure)
        self.coordinator = coordinator or Coordinator("memory:", cluster="shop")
        self.context = APIContext(
            self.coordinator, HealthMonitor(self.coordinator), self.folder.audit
        )
        self.app: Starlette = create_app(self.context, self.authenticator)

    async def poll(self) -> None:
        """Read the cluster's state once, as the running daemon does periodically."""
        poller = self.context.poller
        poller.latest = await poller._poll()

    def token(self, role: Role, name: str = "ann", days: float = 1) -> str:
        return self.folder.create_token(TERMINAL, name, role, days)[1]

    def client(self, token: str = "", **headers: str) -> httpx.AsyncClient:
        """Return a client that sends this token, if any, and these headers."""
        if token:
            headers["Authorization"] = f"Bearer {token}"
        transport = httpx.ASGITransport(self.app, raise_app_exceptions=True)
        return httpx.AsyncClient(
            transport=transport, base_url="http://127.0.0.1:7979", headers=headers
        )

    async def browser(self, role: Role = Role.READER, **headers: str) -> httpx.AsyncClient:
        """Return a client that is logged in with a session cookie."""
        client = self.client(**headers)
        response = await client.post("/login", data={"token": self.token(role)})
        assert response.status_code == 200 and client.cookies
        return client
