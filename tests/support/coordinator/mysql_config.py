"""A configuration file with the MySQL participant `stock`, and the commands that read it."""

from __future__ import annotations

import json
from pathlib import Path
from typing import Any

import pytest

from syncpoint._operations.cli import main
from tests.support.servers.mysql import MySQLDatabase


class MySQLConfig:
    """By default `stock` connects as `app`, and the log is in SQLite."""

    def __init__(
        self, database: MySQLDatabase, directory: Path, capsys: pytest.CaptureFixture[str]
    ) -> None:
        self.database, self._capsys = database, capsys
        self.path = directory / "syncpoint.toml"
        self.admin_url = f"mysql://root:{database.server.password}@"
        self.write(database.url)

    def write(self, url: str, extra: str = "") -> None:
        self.path.write_text(
            'cluster = "shop"\nlog = "sqlite:///log.db"\n'
            f'[participants.stock]\nkind = "mysql"\nurl = "{url}"\n{extra}'
        )

    def restrict(self, extra: str = "") -> str:
        """Switch to a new user who may only use the table `account`, and return its name."""
        server, user = self.database.server, self.database.name
        server.query(f"CREATE USER {user} IDENTIFIED BY '{server.password}'")
        self.database.query(f"GRANT SELECT, UPDATE ON account TO {user}")
        self.write(server.url(self.database.name, user), extra)
        return user

    def run(self, *arguments: str) -> tuple[int, str, str]:
        """Run a command, and return its exit code, output and errors."""
        code = main([*arguments, "--config", str(self.path)])
        output, errors = self._capsys.readouterr()
        assert self.database.server.password not in output + errors
        return code, output, errors

    def run_json(self, *arguments: str) -> Any:
        return json.loads(self.run(*arguments, "--json")[1])

    def list_problems(self) -> dict[str, str]:
        """Return the message and the fix of each must-change finding of `stock`, by subject."""
        findings = self.run_json("check")["participants"][0]["findings"]
        return {
            finding["subject"]: f"{finding['message']}. Fix: {finding['fix']}"
            for finding in findings
            if finding["level"] == "must-change"
        }

    def list_tables(self) -> set[str]:
        return {table for (table,) in self.database.query("SHOW TABLES LIKE 'syncpoint%'")}


@pytest.fixture
def shop(mysql_database, tmp_path, capsys) -> MySQLConfig:
    return MySQLConfig(mysql_database, tmp_path, capsys)


def format_postgres_table(url: str) -> str:
    """Return the table that configures the PostgreSQL participant `ledger`."""
    return f'[participants.ledger]\nkind = "postgresql"\nurl = "{url}"\n'
