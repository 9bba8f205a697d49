"""Every stack works under a tracer, and the tracer still sees the application's statements."""

from __future__ import annotations

import gzip
import json
import os
import subprocess
import sys
import threading
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path

import pytest

from tests.released.dependencies import install_dependencies
from tests.support.marks import long
from tests.support.servers.postgres import query
from tests.support.tools import ROOT

FOREIGN_VARIABLES = ("DD_", "OTEL_", "SENTRY_", "HTTP_PROXY", "HTTPS_PROXY", "ALL_PROXY")
"""Prefixes of variables that could make a tracer report to another address."""


class Collector(BaseHTTPRequestHandler):
    """Accepts any report, and keeps its body."""

    def do_POST(self):
        body = self.rfile.read(int(self.headers.get("Content-Length", 0)))
        is_compressed = self.headers.get("Content-Encoding") == "gzip"
        self.server.bodies.append(gzip.decompress(body) if is_compressed else body)
        self.send_response(200)
        self.send_header("Content-Length", "2")
        self.end_headers()
        self.wfile.write(b"{}")

    do_GET = do_PUT = do_POST

    def log_message(self, *_):
        pass


@pytest.fixture
def collector():
    with ThreadingHTTPServer(("127.0.0.1", 0), Collector) as server:
        server.bodies = []
        threading.Thread(target=server.serve_forever, daemon=True).start()
        yield server
        server.shutdown()


def run_application(tracer, collector, databases):
    """Return the traceback of each scenario."""
    environment = {
        name: value
        for name, value in os.environ.items()
        if not name.upper().startswith(FOREIGN_VARIABLES)
    }
    if tracer != "wrapt":
        environment["PYTHONPATH"] = str(install_dependencies(Path(__file__).parent))
    arguments = [tracer, f"http://127.0.0.1:{collector.server_port}", json.dumps(databases)]
    command = [sys.executable, "-m", "tests.integration.tracers.launcher", *arguments]
    result = subprocess.run(command, cwd=ROOT, env=environment, capture_output=True, text=True)
    sys.stderr.write(result.stderr)
    assert result.returncode == 0
    assert "undeclared context variable" not in result.stderr
    return json.loads(result.stdout)


def is_traced(tracer, scenario):
    """Return True if the tracer must see the statements of a scenario."""
    way, driver = scenario.rstrip("_").split("_on_")
    if way in ("pooled", "configured", "connection"):  # Syncpoint's own class of connection
        return False
    if tracer == "sentry":  # it instruments the ORMs, but few drivers
        return way in ("auto", "session", "session_barrier", "django")
    return (tracer, driver) != ("opentelemetry", "aiomysql")


@pytest.mark.parametrize(
    "tracer", ["wrapt", long("ddtrace"), long("opentelemetry"), long("sentry")]
)
def test_tracer_sees_statements_and_breaks_no_stack(
    tracer, collector, database, second_database, mysql_database
):
    databases = {"postgresql": database, "mysql": mysql_database.url, "other": second_database}

    problems = run_application(tracer, collector, databases)

    assert not any(problems.values()), "\n".join(
        f"{name}: {problem}" for name, problem in problems.items() if problem
    )
    select = "SELECT note FROM entry"
    committed = {f"{name}{number}" for name in problems for number in (1, 3)}
    rows = [*query(database, select), *mysql_database.query(select)]
    assert {note for (note,) in rows} == committed
    other_notes = {note for (note,) in query(second_database, select)}
    assert other_notes == {note for note in committed if "barrier" not in note}

    traced = [name for name in problems if is_traced(tracer, name)]
    aliases = [f"{name}write" for name in traced]
    aliases += [f"{name}read" for name in traced if name.startswith(("auto", "session_on", "dj"))]
    traces = b"".join(collector.bodies)
    assert [alias for alias in aliases if f" AS {alias}".encode() not in traces] == []
