"""A service and a separate daemon on one log, for tests of what operators see."""

from __future__ import annotations

from syncpoint import Coordinator, Sagas
from syncpoint._operations.server.access.tokens import Role
from tests.support.operations.server_app import ServerHarness


class MonitoredService:
    """Subclasses define the sagas. `config` is appended to the command line's `syncpoint.toml`."""

    def __init__(self, directory, settings, *, config="", codec=None):
        log = f"sqlite:///{directory}/log.db"
        (directory / "syncpoint.toml").write_text(f'cluster = "shop"\nlog = "{log}"\n{config}')
        self.directory = directory
        self.coordinator = Coordinator(log, cluster="shop", settings=settings, payload_codec=codec)
        self.sagas = Sagas(self.coordinator, service="shop")
        self.daemon = ServerHarness(directory, Coordinator(log, cluster="shop", settings=settings))
        self.daemon.context.health.unready_reason = ""

    async def get(self, path, role=Role.OPERATOR):
        return await self.daemon.client(self.daemon.token(role)).get(path)

    async def refresh_daemon(self):
        await self.daemon.poll()
