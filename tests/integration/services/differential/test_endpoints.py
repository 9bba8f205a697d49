"""A called endpoint behaves as it does for a direct request, except as the manual says.

Each endpoint gets a direct request, a call that commits, and a call that rolls back. The caller
decides only after the request's background work has ended, so that the two do not race.
"""

from __future__ import annotations

import difflib
import os
import socket
import subprocess
import sys
from collections import Counter
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager, suppress
from dataclasses import dataclass
from pathlib import Path

import httpx
import psycopg
import pytest

from syncpoint import Coordinator, TransactionAborted
from syncpoint.coordinator.embedded.process import free_ports
from syncpoint.http import Services
from tests.integration.howto import page
from tests.integration.services.differential.differences import ENDPOINTS
from tests.integration.services.differential.service import FINISHED, SECRET
from tests.support.waiting import PATIENCE, until_blocking

ROOT = Path(__file__).parents[4]
SERVICES = {
    "fastapi": "tests.integration.services.differential.fastapi_service",
    "fastapi-def": "tests.integration.services.differential.fastapi_service def",
    "flask": "tests.integration.services.differential.flask_service",
    "django": "tests.integration.services.differential.django_service",
}
PREPARED = "SELECT gid FROM pg_prepared_xacts WHERE database = current_database()"


class CallerFailed(Exception):
    pass


@dataclass
class EndpointObserver:
    """Sends requests to a service, and lists their responses, events and rows."""

    coordinator: Coordinator
    client: httpx.Client
    connection: psycopg.Connection
    events: Path

    def request(self, path: str) -> list[str]:
        return self._take_effects(self._post(path))

    def call(self, path: str, *, commit: bool) -> list[str]:
        facts = []
        try:
            with suppress(CallerFailed), self.coordinator.blocking.transaction(timeout=20):
                facts += self._post(path)
                if not commit:
                    raise CallerFailed
        except TransactionAborted:
            facts.append("caller aborted")
        return self._take_effects(facts)

    def _post(self, path: str) -> list[str]:
        self.events.write_text("")
        # uvicorn closes the connection if the application raises after its response.
        response = self.client.post(path, headers={"Connection": "close"})
        assert response.status_code != 404, path
        until_blocking(lambda: FINISHED in self.events.read_text())
        body = response.text if response.is_success else ""
        return [f"response {response.status_code} {body}".strip()]

    def _take_effects(self, facts: list[str]) -> list[str]:
        until_blocking(lambda: not self.connection.execute(PREPARED).fetchall())
        rows = self.connection.execute("DELETE FROM service_note RETURNING text")
        events = self.events.read_text().splitlines()
        return [*facts, *events, *sorted(f"row {text}" for (text,) in rows)]


def is_listening(port: int) -> bool:
    with socket.socket() as probe:
        return probe.connect_ex(("127.0.0.1", port)) == 0


@contextmanager
def observing(folder: Path, database: str, command: str) -> Iterator[EndpointObserver]:
    """Run a service in its own process, because its listeners and settings are global."""
    module, *arguments = command.split()
    [port] = free_ports(1)
    url = f"http://127.0.0.1:{port}"
    log = f"sqlite:///{folder / 'syncpoint.db'}"
    events = folder / "events"
    services = Services("services", url, secret=SECRET)
    coordinator = Coordinator(log, cluster="shop", participants=[services])
    with ExitStack() as stack:
        connection = stack.enter_context(psycopg.connect(database, autocommit=True))
        connection.execute("DROP TABLE IF EXISTS service_note")
        connection.execute("CREATE TABLE service_note (id serial PRIMARY KEY, text text UNIQUE)")
        process = subprocess.Popen(
            [sys.executable, "-m", module, str(port), *arguments],
            env={**os.environ, "SYNCPOINT_LOG": log, "DATABASE_URL": database, "EVENTS": events},
            cwd=ROOT,
        )
        stack.enter_context(process)
        stack.callback(process.kill)
        stack.enter_context(coordinator.blocking)
        until_blocking(lambda: is_listening(port) or process.poll() is not None)
        transport = services.blocking.transport()
        with httpx.Client(transport=transport, base_url=url, timeout=PATIENCE) as client:
            yield EndpointObserver(coordinator, client, connection, events)


def find_mismatches(observer: EndpointObserver, framework: str, path: str) -> list[str]:
    """Return the differences of an endpoint that are not listed, or are listed but absent."""
    direct = observer.request(path)
    committed = observer.call(path, commit=True)
    rolled_back = observer.call(path, commit=False)
    changes = Counter(line for line in difflib.ndiff(direct, committed) if line[0] in "+-")
    changes.update(
        f"! {fact}" for fact in rolled_back if fact.startswith("row") or fact == "after_commit"
    )
    listed = Counter(
        change for difference in ENDPOINTS[framework][path] for change in difference.changes
    )
    return [
        *(f"{path}: unlisted {change}" for change in changes - listed),
        *(f"{path}: absent {change}" for change in listed - changes),
    ]


@pytest.mark.parametrize("framework", SERVICES)
def test_call_differs_from_direct_request_only_as_listed(framework, tmp_path, database):
    mismatches = []
    with observing(tmp_path, database, SERVICES[framework]) as observer:
        for path in ENDPOINTS[framework]:
            mismatches += find_mismatches(observer, framework, path)
    assert not mismatches, "\n".join(mismatches)


def test_manual_has_every_difference():
    manual = " ".join((page.guide("services") + page.reference("services")).split())
    quotations = {
        difference.quotation
        for endpoints in ENDPOINTS.values()
        for differences in endpoints.values()
        for difference in differences
    }
    assert [quotation for quotation in quotations if quotation not in manual] == []


def test_planted_false_abort_is_found(tmp_path, database):
    with observing(tmp_path, database, SERVICES["flask"] + " planted") as observer:
        mismatches = find_mismatches(observer, "flask", "decorated/commit")
    assert "decorated/commit: unlisted + after_rollback" in mismatches
