"""Leave LRAs in every state with one daemon, and check how another daemon finishes them."""

from __future__ import annotations

import json
import threading
from collections import defaultdict
from collections.abc import Iterator
from contextlib import contextmanager
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path

import httpx

from tests.released.processes import Process
from tests.support.waiting import until_blocking

CONFIG = """
cluster = "shop"
log = "{log}"

[settings]
sweep_interval = 0.2

[serve]
open_lra = true
lra_callbacks = ["http://127.0.0.1:{port}/"]
"""

FINAL = {
    "closed": ("Closed", "complete"),
    "to close": ("Closed", "complete"),
    "to cancel": ("Cancelled", "compensate"),
    "closing": ("Closed", "complete"),
    "cancelling": ("Cancelled", "compensate"),
    "expiring": ("Cancelled", "compensate"),
    "parent": ("Cancelled", "compensate"),
}
"""The final status of each action, and the only callback that its participant may accept."""


class Participants(ThreadingHTTPServer):
    """LRA participants at /NAME/RELATION, named after their actions.

    Attributes:
        unavailable: Names of the participants that respond with 503.
        calls: The accepted callbacks of each participant, as (relation, LRA id, body).
    """

    def __init__(self) -> None:
        super().__init__(("127.0.0.1", 0), _Callback)
        self.unavailable: set[str] = set()
        self.calls: defaultdict[str, list[tuple[str, str, str]]] = defaultdict(list)

    def link(self, name: str) -> dict[str, str]:
        url = f"http://127.0.0.1:{self.server_port}/{name.replace(' ', '-')}"
        relations = ("complete", "compensate", "after")
        return {"Link": ", ".join(f'<{url}/{rel}>; rel="{rel}"' for rel in relations)}


class _Callback(BaseHTTPRequestHandler):
    server: Participants

    def do_PUT(self) -> None:
        _, name, relation = self.path.replace("-", " ").split("/")
        body = self.rfile.read(int(self.headers.get("Content-Length", 0))).decode()
        status, text = 200, b""
        if name in self.server.unavailable:
            status = 503
        else:
            header = "Long-Running-Action-Ended" if relation == "after" else "Long-Running-Action"
            self.server.calls[name].append((relation, self.headers[header], body))
            if (name, relation) == ("failed", "complete"):
                status, text = 409, b"FailedToComplete"
        self.send_response(status)
        self.send_header("Content-Length", str(len(text)))
        self.end_headers()
        self.wfile.write(text)

    def log_message(self, *arguments: object) -> None:
        """Suppress the access log."""


@contextmanager
def serve_participants() -> Iterator[Participants]:
    with Participants() as server:
        threading.Thread(target=server.serve_forever, args=(0.02,)).start()
        try:
            yield server
        finally:
            server.shutdown()


class Daemon(Process):
    """`syncpoint serve` of an installed version, as an LRA coordinator."""

    def __init__(self, version: Path, folder: Path, log: str, participants: Participants) -> None:
        config = folder / "lra.toml"
        if not config.exists():
            config.write_text(CONFIG.format(log=log, port=participants.server_port))
        arguments = ("serve", "--config", config, "--port", "0", "--log-format", "json")
        super().__init__(version, "-m", "syncpoint", *arguments, cwd=folder, variables={})
        self._url = ""
        self._client = httpx.Client(trust_env=False, timeout=60)

    def __exit__(self, *exception: object) -> None:
        self._client.close()
        super().__exit__(*exception)

    def request(self, method: str, path: str, **options: object) -> httpx.Response:
        if not self._url:
            self._url = until_blocking(self._listening_url)
            until_blocking(lambda: self._client.get(f"{self._url}/readyz").is_success)
        response = self._client.request(method, f"{self._url}/lra-coordinator/{path}", **options)
        assert response.is_success, f"{method} {path}: {response.status_code} {response.text}"
        return response

    def on(self, lra: str, method: str, suffix: str = "", **options: object) -> str:
        """Send a request about an action, whose id may contain the address of another daemon."""
        action = lra.partition("?")[0].rpartition("/")[2]
        return self.request(method, action + suffix, **options).text

    def _listening_url(self) -> str:
        assert self.is_running(), self.stderr()
        lines = self.stderr().split("\n")[:-1]
        records = (json.loads(line) for line in lines if line.startswith("{"))
        return next((record["url"] for record in records if record.get("what") == "listening"), "")


def leave_actions(daemon: Daemon, participants: Participants) -> dict[str, str]:
    """Create actions in every state, and return their ids by name."""
    participants.unavailable = {"closing", "cancelling", "expiring"}
    ids: dict[str, str] = {}
    for name in (*FINAL, "nested", "failed"):
        query = {"ClientID": name} | ({"ParentLRA": ids["parent"]} if name == "nested" else {})
        ids[name] = daemon.request("POST", "start", params=query).text
        daemon.on(ids[name], "PUT", headers=participants.link(name))
    daemon.on(ids["to close"], "PUT", headers=participants.link("removed"))
    daemon.on(ids["to close"], "PUT", "/remove", content=participants.link("removed")["Link"])
    assert daemon.on(ids["closed"], "PUT", "/close") == "Closed"
    assert daemon.on(ids["nested"], "PUT", "/close") == "Closed"
    assert daemon.on(ids["failed"], "PUT", "/close") == "FailedToClose"
    assert daemon.on(ids["closing"], "PUT", "/close") == "Closing"
    assert daemon.on(ids["cancelling"], "PUT", "/cancel") == "Cancelling"
    daemon.on(ids["expiring"], "PUT", "/renew", params={"TimeLimit": 500})
    return ids


def finish_actions(daemon: Daemon, participants: Participants, ids: dict[str, str]) -> None:
    """Finish the actions of `leave_actions`, whose daemon is dead and participants are back."""
    for name in ("to close", "to cancel", "parent"):
        assert daemon.on(ids[name], "GET", "/status") == "Active"
    assert daemon.on(ids["failed"], "GET", "/status") == "FailedToClose"
    failed = daemon.request("GET", "recovery/failed").json()
    assert [(lra["lraId"], lra["clientId"]) for lra in failed] == [(ids["failed"], "failed")]
    daemon.request("DELETE", f"recovery/{ids['failed'].rpartition('/')[2]}")
    daemon.on(ids["to close"], "PUT", "/close")
    daemon.on(ids["to cancel"], "PUT", "/cancel")
    daemon.on(ids["parent"], "PUT", "/cancel")

    expected = {
        name: {(relation, ids[name], ""), ("after", ids[name], status)}
        for name, (status, relation) in FINAL.items()
    }
    for name, (status, _) in FINAL.items():
        until_blocking(
            lambda name=name: any(call[0] == "after" for call in participants.calls[name])
        )
        assert daemon.on(ids[name], "GET", "/status") == status
        assert set(participants.calls[name]) == expected[name]  # delivery is at least once
    assert daemon.on(ids["nested"], "GET", "/status") == "Cancelled"
    nested = [relation for relation, _, _ in participants.calls["nested"] if relation != "after"]
    assert list(dict.fromkeys(nested)) == ["complete", "compensate"]
    assert not participants.calls["removed"]
    assert daemon.request("GET", "recovery/failed").json() == []
