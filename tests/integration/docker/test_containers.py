"""Recovery on databases started by testcontainers, as a service's own tests would start them."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path

import pytest
from testcontainers.community.postgres import PostgresContainer

from syncpoint._operations.cli import main
from tests.integration.docker.partial_transfer import (
    balances,
    create_accounts,
    leave_partial_transfer,
    prepared,
    write_config,
)

pytestmark = pytest.mark.docker


@pytest.fixture(scope="module")
def urls() -> Iterator[dict[str, str]]:
    settings = "postgres -c max_prepared_transactions=16"
    first, second = (
        PostgresContainer("postgres:18", driver=None).with_command(settings) for _ in range(2)
    )
    with first, second:
        yield {
            name: container.get_connection_url()
            for name, container in (("accounts", first), ("ledger", second))
        }


def test_recover_completes_transfer_in_testcontainers(urls: dict[str, str], tmp_path: Path) -> None:
    create_accounts(urls)
    log = f"sqlite:///{tmp_path / 'log.db'}"
    config = write_config(tmp_path / "syncpoint.toml", log, "contained", urls)
    leave_partial_transfer(config, 30)
    assert balances(urls) == [70, 100] and len(prepared(urls)) == 1
    assert main(["recover", "--config", str(config)]) == 0
    assert balances(urls) == [70, 130] and prepared(urls) == []
