"""The servers and processes of three services that share only the log and a secret."""

from __future__ import annotations

import asyncio
import json
import secrets
from collections.abc import Sequence
from contextlib import AsyncExitStack
from pathlib import Path

from syncpoint import Coordinator
from syncpoint.schema import schema_statements
from tests.faults.timing import holds_within
from tests.faults.torture.databases import PostgreSQLDatabase
from tests.faults.torture.soak.checker import RECOVERY_BOUND
from tests.faults.torture.soak.environment import LOG, SoakEnvironment, SoakSlot
from tests.faults.torture.soak.model import (
    ORDERS,
    POOL_SIZE,
    ROUTES,
    SERVICES,
    SETTINGS,
    Message,
    Warned,
    kind_of,
)
from tests.faults.torture.soak.services import host

REPLICAS = 2


class ServicesEnvironment(SoakEnvironment):
    """Three services of two processes each. Each service and the log has a server of its own.

    Attributes:
        secret: The shared secret, outside a rotation.
        down: The services that cannot work now.
    """

    daemon_app = "sweeping"
    slots: list[ReplicaSlot]

    def __init__(self, log: str, release: Path | None, directory: Path) -> None:
        super().__init__(log, release, directory)
        self.databases = {name: PostgreSQLDatabase(name, 250) for name in SERVICES}
        self.log_database = PostgreSQLDatabase(LOG, 0)
        self.secret = secrets.token_hex()
        self.down: set[str] = set()
        self.http_ports: dict[str, int] = {}
        self._passwords = {name: secrets.token_hex() for name in SERVICES}

    def replicas(self, service: str) -> list[ReplicaSlot]:
        return [slot for slot in self.slots if slot.kind == service]

    def http_url(self, service: str) -> str:
        return f"http://127.0.0.1:{self.http_ports[service]}"

    def login_url(self, service: str, database: PostgreSQLDatabase) -> str:
        login = f"{service}:{self._passwords[service]}"
        return f"postgresql://{login}@{database.server.address}/{database.name}"

    def is_blocked(self, work: str) -> bool:
        return not self.down.isdisjoint(ROUTES[kind_of(work)].services)

    def note_outage(self, service: str) -> None:
        """Suspend the bounds of the work that needs a service, until the fault has ended."""
        self.down.add(service)
        self.round.faulty.add(service)
        for name, work in self.round.work.items():
            if work.finished is None:
                work.is_affected = self.is_blocked(name)

    async def start(self, stack: AsyncExitStack) -> None:
        await self._start_servers(stack)
        await self._create_logins()
        for service in SERVICES:
            # This socket keeps the port of a dead service, and refuses connections to it.
            reserved = stack.enter_context(host.bind_shared_port(0))
            self.http_ports[service] = reserved.getsockname()[1]
        self.slots = [
            ReplicaSlot(self, name, number) for name in SERVICES for number in range(REPLICAS)
        ]
        for slot in self.slots:
            await stack.enter_async_context(slot.listening())
        await asyncio.gather(*(slot.launch() for slot in self.slots))

    async def _create_logins(self) -> None:
        for service, password in self._passwords.items():
            create_role = f"CREATE ROLE {service} LOGIN PASSWORD '{password}'"
            await self.query(create_role, service)
            await self.query(f"ALTER DATABASE {service} OWNER TO {service}", service)
            await self.query(f"ALTER TABLE effect OWNER TO {service}", service)
            if self.etcd is None:
                await self.query(create_role)
        if self.etcd is None:
            coordinator = Coordinator(self.log_url, cluster="shop")
            for statement in schema_statements(coordinator, roles=SERVICES, log=True):
                await self.query(statement)

    def daemon_participants(self) -> list[str]:
        return []

    async def collect_data(self) -> None:
        async def has_no_branches() -> bool:
            rows = await self.query_all("SELECT gid, database FROM pg_prepared_xacts")
            self.round.prepared = [f"{gid} in {database}" for gid, database in rows]
            return not rows

        await holds_within(has_no_branches, RECOVERY_BOUND)
        await super().collect_data()

    async def _measure_servers(self) -> dict[str, dict[str, float]]:
        # No other process can end the branches of a service that is down.
        return {name: await self._measure_branches(name) for name in set(SERVICES) - self.down}


class ReplicaSlot(SoakSlot):
    """One process of a service. A change to `config` applies at its next start."""

    _stage: ServicesEnvironment

    def __init__(self, stage: ServicesEnvironment, service: str, number: int) -> None:
        super().__init__(stage, service, number, [service])
        if service == ORDERS:
            self.release = None  # only the called services run on a release
        self.config: dict[str, object] = {
            "secret": stage.secret,
            "has_new_fields": False,
            "has_refund_reason": False,
            "writes_receipts": False,
            "attempts": None,
            "urls": {name: stage.http_url(name) for name in SERVICES},
            "pool_size": POOL_SIZE,
            "settings": SETTINGS,
        }

    @property
    def variables(self) -> dict[str, str]:
        stage = self._stage
        log = stage.log_url if stage.etcd else stage.login_url(self.kind, stage.log_database)
        database = stage.login_url(self.kind, stage.databases[self.kind])
        config = {
            **self.config,
            "log": self.networks[LOG].url(log),
            "database": self.networks[self.kind].url(database),
        }
        return {**super().variables, "SERVICE_CONFIG": json.dumps(config)}

    def _command(self) -> Sequence[str]:
        return host.__name__, self.kind, str(self._stage.http_ports[self.kind]), str(self._port)

    def _receive(self, message: Message) -> None:
        if isinstance(message, Warned):
            self._stage.round.warnings.setdefault(self.kind, []).append(message.text)
        super()._receive(message)
