"""Run `syncpoint serve` of any version on the 0.1.0 shop data, with a token created by 0.1.0."""

from __future__ import annotations

import json
import subprocess
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import httpx

from tests.released.versions import command, environment
from tests.support.waiting import until_blocking

ARGUMENTS = ("-m", "syncpoint", "serve", "--port", "0", "--app", "shop:coordinator")
PATHS = """
    /healthz /metrics /login / /transactions /needs /sagas /sagas/parked /participants /members
    /audit /find?id=parked /favicon.ico /api/v1/sagas?state=RUNNING /api/v1/audit?limit=2
"""


class DaemonClient:
    """An HTTP client with the token that 0.1.0 created."""

    def __init__(self, url: str, token: str) -> None:
        self.url = url
        self.headers = {"Authorization": f"Bearer {token}"}

    def get(self, path: str) -> httpx.Response:
        return httpx.get(self.url + path, headers=self.headers, trust_env=False, timeout=60)

    def surface(self) -> dict[str, Any]:
        """Return the OpenAPI document, the metric names and the status codes of other paths."""
        # The daemon listens before it opens the log. A version without this route responds 404.
        until_blocking(lambda: self.get("/readyz").status_code != 503)
        lines = self.get("/metrics").text.splitlines()
        return {
            "api": self.get("/api/v1/openapi.json").json(),
            "metrics": sorted(line[7:] for line in lines if line.startswith("# TYPE syncpoint_")),
            "paths": {path: self.get(path).status_code for path in PATHS.split()},
        }


@contextmanager
def daemon(version: Path, shop: Path) -> Iterator[DaemonClient]:
    """Run the daemon during the block."""
    token = json.loads((shop / "ids.json").read_text())["token"]
    process = subprocess.Popen(
        command(*ARGUMENTS, "--log-format", "json"),
        cwd=shop,
        env=environment(version, SHOP=str(shop)),
        stderr=subprocess.PIPE,
    )
    try:
        assert process.stderr is not None
        records = (json.loads(line) for line in process.stderr)
        yield DaemonClient(
            next(record["url"] for record in records if record.get("what") == "listening"), token
        )
    finally:
        process.terminate()
        process.communicate()
