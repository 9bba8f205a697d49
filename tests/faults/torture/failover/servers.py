"""The servers of the three set-ups, with the operations that an administrator runs on them."""

from __future__ import annotations

import signal
import subprocess
from collections.abc import Mapping
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack

from syncpoint.participants.postgres.embedded import EmbeddedServer
from tests.faults.torture.failover.model import SCHEMA
from tests.support.servers.paxos import build_paxos_url
from tests.support.servers.pgbouncer import Pgbouncer
from tests.support.servers.postgres import query, wait_for_row
from tests.support.servers.replicas import NO_FSYNC, STANDBY, Standby

SETUPS = ("separate", "participant", "paxos")
SERVER_TIMEOUT = 120.0
SETTINGS = {
    **NO_FSYNC,
    "max_connections": "200",
    "shared_buffers": "16MB",
    "wal_keep_size": "256MB",
    "wal_retrieve_retry_interval": "200ms",
}


class Member(EmbeddedServer):
    """A server of a Paxos log that can be restored from a cold backup."""

    def back_up(self) -> None:
        self.stop()
        subprocess.run(["cp", "-a", self._data, self._directory / "backup"], check=True)
        self.start()

    def restore(self) -> None:
        self.stop("immediate")
        subprocess.run(["rm", "-r", self._data], check=True)
        (self._directory / "backup").rename(self._data)
        self.start()


class Pair:
    """A primary and its synchronous standby, which swap two ports at each failover."""

    def __init__(self, settings: Mapping[str, str] | None = None) -> None:
        self.primary = EmbeddedServer({**SETTINGS, **(settings or {})})
        self.standby: Standby | None = None

    def start(self) -> None:
        self.primary.start()
        self.require_standby(STANDBY)
        self.add_standby()

    def require_standby(self, name: str) -> None:
        """Set `synchronous_standby_names`; an empty name makes replication asynchronous."""
        for server in filter(None, (self.primary, self.standby)):
            query(server.url(), f"ALTER SYSTEM SET synchronous_standby_names = '{name}'")
            query(server.url(), "SELECT pg_reload_conf()")

    def add_standby(self, port: int = 0) -> None:
        self.standby = Standby(self.primary)
        self.standby.port = port
        self.connect_standby()

    def connect_standby(self) -> None:
        self.standby.start()
        wait_for_row(
            self.primary,
            "SELECT 1 FROM pg_stat_replication WHERE sync_state = 'sync' AND state = 'streaming'",
        )

    def promote_standby(self) -> None:
        self.standby.start()
        query(self.standby.url(), "SELECT pg_promote(false)")
        wait_for_row(self.standby, "SELECT 1 WHERE NOT pg_is_in_recovery()")

    def fail_over(self, pooler: Pooler | None = None, shutdown_mode: str = "immediate") -> None:
        """Replace the primary by its standby. Commits wait until a new standby is attached."""
        former = self.primary
        former.stop(shutdown_mode)
        self.promote_standby()
        self.primary = self.standby
        if pooler is not None:
            pooler.redirect(former.port, self.primary.port)
        former.close()
        self.add_standby(former.port)

    def url(self) -> str:
        """Return a URL with both hosts that connects to the primary."""
        return self.standby.url_of_either("postgres")

    def close(self) -> None:
        self.primary.close()
        if self.standby is not None:
            self.standby.close()


class Pooler(Pgbouncer):
    """A pgbouncer that can be pointed at another server without closing client connections."""

    def redirect(self, old_port: int, new_port: int) -> None:
        config = self[0]._directory / "ini"
        config.write_text(config.read_text().replace(f" port={old_port} ", f" port={new_port} "))
        self[0]._signal(signal.SIGHUP)


class Topology(ExitStack):
    """All servers of a run. `accounts` has a synchronous standby and `ledger` has none.

    Attributes:
        log: The pair that holds the log: `accounts`, a separate one, or None with Paxos.
        members: The servers of a Paxos log.
    """

    def __init__(self, setup: str) -> None:
        super().__init__()
        self.accounts = Pair()
        # A slow WAL writer keeps uncommitted work off the disk, so a crash reuses its xids.
        self.ledger = EmbeddedServer({**SETTINGS, "wal_writer_delay": "10s"})
        self.log = {"separate": Pair(), "participant": self.accounts, "paxos": None}[setup]
        self.pairs = [self.accounts, *([self.log] if setup == "separate" else [])]
        self.members = [Member(SETTINGS) for _ in range(3 if setup == "paxos" else 0)]
        for member in self.members:
            member.password = self.members[0].password

    def start(self) -> None:
        servers = [*self.pairs, self.ledger, *self.members]
        for server in servers:
            self.callback(server.close)
        with ThreadPoolExecutor(len(servers)) as executor:
            list(executor.map(lambda server: server.start(), servers))
        for server in self.databases():
            query(server.url(), SCHEMA)
        pooled = [*self.databases(), *(pair.primary for pair in self.pairs[1:])]
        settings = {"pool_mode": "transaction", "server_login_retry": "1", "max_client_conn": "300"}
        self.pooler = self.enter_context(Pooler([server.url() for server in pooled], settings))

    def databases(self) -> tuple[EmbeddedServer, EmbeddedServer]:
        """Return the current primaries of `accounts` and `ledger`."""
        return self.accounts.primary, self.ledger

    def database_urls(self, *, pooled: bool) -> tuple[str, ...]:
        return tuple(self.pooler.urls[:2]) if pooled else (self.accounts.url(), self.ledger.url())

    def log_url(self, *, pooled: bool, options: str = "failover=lossless") -> str:
        if self.log is None:
            return build_paxos_url(
                [member.address for member in self.members], self.members[0], "syncpoint"
            )
        if pooled:
            return f"{self.pooler.urls[0 if self.log is self.accounts else 2]}?{options}"
        return f"{self.log.url()}&{options}"
