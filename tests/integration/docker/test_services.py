"""The shipped `docker/services.yaml`: two services and two databases, with the log in one."""

from __future__ import annotations

import json
import subprocess
import urllib.request
from collections.abc import Iterator
from pathlib import Path

import pytest

pytestmark = [pytest.mark.docker, pytest.mark.timeout(900)]

FILE = Path(__file__).parents[3] / "docker" / "services.yaml"


def compose(*arguments: str) -> None:
    result = subprocess.run(
        ["docker", "compose", "--file", str(FILE), *arguments],
        capture_output=True, text=True, check=False,
    )  # fmt: skip
    assert result.returncode == 0, result.stderr[-2000:]


@pytest.fixture(scope="module")
def running() -> Iterator[None]:
    compose("up", "--detach", "--wait")
    yield
    compose("down", "--volumes")


def transfer(port: int, key: str) -> dict[str, int]:
    body = json.dumps({"source": "alice", "target": "bob", "amount": 30}).encode()
    headers = {"Content-Type": "application/json", "Idempotency-Key": key}
    url = f"http://127.0.0.1:{port}/transfers"
    with urllib.request.urlopen(urllib.request.Request(url, body, headers)) as response:
        return json.load(response)


@pytest.mark.usefixtures("running")
def test_compose_services_share_decision_log() -> None:
    assert transfer(8001, "a") == {"balance": 70}
    assert transfer(8002, "a") == {"balance": 70}  # the first result, read from the shared log
    compose("kill", "first")
    assert transfer(8002, "b") == {"balance": 40}
