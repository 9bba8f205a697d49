"""A daemon drains and resumes a service in another process, on SQLite and etcd."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import httpx
import pytest

from syncpoint._operations.server.access.tokens import Role
from tests.support.coordinator.remote_service import remote_service
from tests.support.marks import long
from tests.support.servers.daemon import DAEMON_TIMEOUT, Daemon, daemon
from tests.support.servers.etcd import new_prefix

API = "/api/v1/members"


@pytest.fixture(params=["sqlite", long("etcd")])
def log(request: pytest.FixtureRequest, tmp_path: Path) -> str:
    if request.param == "sqlite":
        return f"sqlite:///{tmp_path}/syncpoint.db"
    return str(request.getfixturevalue("etcd").url(new_prefix()))


class Operator:
    """An API client with an operator token."""

    def __init__(self, running: Daemon) -> None:
        self._running = running
        self._token = running.token("ann", Role.OPERATOR)

    def member(self, name: str) -> dict[str, Any]:
        member: dict[str, Any] = self._running.get(f"{API}/{name}", self._token).json()
        return member

    def request(
        self, name: str, action: str, version: str, *, dry_run: bool = False
    ) -> httpx.Response:
        return httpx.post(
            f"{self._running.url}{API}/{name}/{action}",
            json={"reason": "a new release", "version": version, "dry_run": dry_run},
            headers={"Authorization": f"Bearer {self._token}"},
            timeout=DAEMON_TIMEOUT,
            trust_env=False,
            verify=self._running.verify,
        )


def test_drained_service_finishes_running_and_rejects_new_transactions(
    log: str, tmp_path: Path
) -> None:
    (tmp_path / "syncpoint.toml").write_text(f'cluster = "shop"\nlog = "{log}"\n')
    with remote_service(log) as service, daemon(tmp_path) as running:
        running.wait_until_ready()
        operator, name = Operator(running), service.member
        assert service.do("sell") == "done"
        assert service.do("hold") == "done"
        running.wait_for(lambda: operator.member(name).get("working"))
        version = operator.member(name)["version"]

        preview = operator.request(name, "drain", version, dry_run=True).json()
        assert "would reject new transactions" in preview["said"]
        assert service.do("sell") == "done", "a dry run has drained it"

        assert operator.request(name, "drain", version).status_code == 200
        running.wait_for(lambda: operator.member(name)["work"] == "draining")
        assert service.do("sell") == "again elsewhere"
        member = operator.member(name)
        assert (member["work"], member["working"]) == ("draining", 1)
        assert (member["order"]["by"], member["order"]["reason"]) == ("ann", "a new release")
        assert service.do("let go") == "done", "what it had begun must come to its end"
        running.wait_for(lambda: operator.member(name)["work"] == "drained")

        assert operator.request(name, "resume", version).status_code == 409
        assert operator.request(name, "resume", member["version"]).status_code == 200
        running.wait_for(lambda: operator.member(name)["work"] == "serving")
        assert service.do("sell") == "done"
