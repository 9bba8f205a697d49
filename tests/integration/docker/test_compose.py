"""The shipped `docker/compose.yaml` starts, and its coordinators recover a killed service."""

from __future__ import annotations

import subprocess
from collections.abc import Iterator
from pathlib import Path

import httpx
import pytest

from tests.integration.docker.partial_transfer import (
    balances,
    create_accounts,
    leave_partial_transfer,
    prepared,
    write_config,
)
from tests.support.waiting import until_blocking

pytestmark = [pytest.mark.docker, pytest.mark.timeout(900)]

FILE = Path(__file__).parents[3] / "docker" / "compose.yaml"
URLS = {
    "accounts": "postgresql://app:app@127.0.0.1:54321/accounts",
    "ledger": "postgresql://app:app@127.0.0.1:54322/ledger",
}
LOG = "etcd://127.0.0.1:23791,127.0.0.1:23792,127.0.0.1:23793/shop"
PORTS = (7971, 7972, 7973)


def compose(*arguments: str) -> None:
    result = subprocess.run(
        ["docker", "compose", "--file", str(FILE), *arguments],
        capture_output=True, text=True, check=False,
    )  # fmt: skip
    assert result.returncode == 0, result.stderr[-2000:]


@pytest.fixture(scope="module")
def running() -> Iterator[None]:
    """Start the stack, reusing running containers, and remove it with its volumes afterwards."""
    compose("up", "--detach", "--wait")
    yield
    compose("down", "--volumes")


def is_ready(port: int) -> bool:
    """Query a coordinator's readiness over TLS, accepting its self-signed certificate."""
    try:
        response = httpx.get(f"https://127.0.0.1:{port}/readyz", verify=False)
        return bool(response.raise_for_status().json()["ready"])
    except httpx.HTTPError:
        return False


@pytest.mark.usefixtures("running")
def test_compose_coordinators_recover_killed_service(tmp_path: Path) -> None:
    for port in PORTS:
        until_blocking(lambda port=port: is_ready(port))
    create_accounts(URLS)
    config = write_config(tmp_path / "syncpoint.toml", LOG, "shop", URLS)
    leave_partial_transfer(config, 30)
    until_blocking(lambda: balances(URLS) == [70, 130])
    compose("kill", "coordinator-1", "coordinator-2", "etcd-1")
    leave_partial_transfer(config, 30)
    until_blocking(lambda: balances(URLS) == [40, 160])
    assert prepared(URLS) == []
