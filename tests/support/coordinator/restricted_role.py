"""An empty database, a role that may create nothing in it, and a configuration that uses both."""

from __future__ import annotations

import secrets
import subprocess
from pathlib import Path

from syncpoint._operations.cli import main
from syncpoint.participants.postgres.embedded import find_binaries
from tests.support.participants.kafka.outbox import UNREACHABLE_BROKER
from tests.support.servers.postgres import query


class RestrictedDatabase:
    """The database holds the log, participant `ledger` and the outbox of `events`."""

    def __init__(self, server, directory: Path) -> None:
        self.role = f"app_{secrets.token_hex(6)}"
        self.admin_url = server.create_database(self.role)
        self.url = self.admin_url.replace(f"postgres:{server.password}", f"{self.role}:secret")
        query(
            self.admin_url,
            f"CREATE ROLE {self.role} LOGIN PASSWORD 'secret'; "
            "REVOKE ALL ON SCHEMA public FROM PUBLIC; "
            f"REVOKE TEMPORARY ON DATABASE {self.role} FROM PUBLIC",
        )
        self.config = directory / "syncpoint.toml"
        self.configure()

    def configure(self, *, log="", ledger="", brokers=UNREACHABLE_BROKER, extra="") -> None:
        self.config.write_text(
            f'cluster = "shop"\nlog = "{log or self.url}"\n'
            f'[participants.ledger]\nkind = "postgresql"\nurl = "{ledger or self.url}"\n'
            f'[participants.events]\nkind = "kafka"\nbootstrap_servers = "{brokers}"\n'
            f'mode = "outbox"\noutbox = "ledger"\n{extra}'
        )

    def run(self, *arguments: str) -> int:
        return main([*arguments, "--config", str(self.config)])

    def apply(self, *arguments: str) -> int:
        options = ("--role", self.role, "--admin-url", self.admin_url)
        return self.run("schema", "--apply", *options, *arguments)


def list_tables(url: str) -> set[str]:
    rows = query(url, "SELECT schemaname || '.' || relname FROM pg_stat_user_tables")
    return {name for (name,) in rows}


def psql_path() -> Path:
    return find_binaries() / "psql"


def run_psql(url: str, script: str) -> None:
    command = [psql_path(), "-Xq", "-v", "ON_ERROR_STOP=1", url]
    result = subprocess.run(command, input=script, capture_output=True, text=True)
    assert result.returncode == 0, result.stderr
