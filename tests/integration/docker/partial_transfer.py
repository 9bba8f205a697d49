"""Leave a half-committed transfer between databases in containers by killing a service."""

from __future__ import annotations

from collections.abc import Mapping
from pathlib import Path

import psycopg

from syncpoint._demo.apps.transfer import BETWEEN_COMMITS
from syncpoint._demo.kill import kill_at
from tests.support.servers.postgres import gids, query

TABLE = """
DROP TABLE IF EXISTS account;
CREATE TABLE account (id integer PRIMARY KEY, balance bigint NOT NULL);
INSERT INTO account VALUES (1, 100);
"""


def write_config(path: Path, log: str, cluster: str, urls: Mapping[str, str]) -> Path:
    """Write the configuration file of a service that uses these databases."""
    lines = [f'cluster = "{cluster}"', f'log = "{log}"']
    for name, url in urls.items():
        lines += [f"[participants.{name}]", 'kind = "postgresql"', f'url = "{url}"']
    path.write_text("\n".join(lines) + "\n", encoding="utf-8")
    return path


def create_accounts(urls: Mapping[str, str]) -> None:
    for url in urls.values():
        with psycopg.connect(url, autocommit=True) as connection:
            connection.execute(TABLE)


def leave_partial_transfer(config: Path, amount: int) -> None:
    """Kill a service after the first database has committed and before the second does."""
    kill_at(
        "syncpoint._demo.apps.transfer",
        str(config),
        BETWEEN_COMMITS,
        "1",
        str(amount),
    )


def balances(urls: Mapping[str, str]) -> list[int]:
    return [int(str(query(url, "SELECT balance FROM account")[0][0])) for url in urls.values()]


def prepared(urls: Mapping[str, str]) -> list[str]:
    return [gid for url in urls.values() for gid in gids(url)]
