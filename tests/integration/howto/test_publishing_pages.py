"""The first part of each framework guide, applied to an existing project on default servers."""

from __future__ import annotations

import asyncio
import difflib
import os
import subprocess
import sys
from pathlib import Path

import pytest

from tests.integration.howto import existing_projects as existing
from tests.integration.howto.page import blocks, snippets, split_guide
from tests.support.closed_port import CLOSED_ADDRESS
from tests.support.marks import long
from tests.support.servers.kafka import read_committed
from tests.support.servers.postgres import new_database, query
from tests.support.waiting import until_blocking

MAX_NEW_LINES = 15
BACKLOG = "SELECT 1 FROM syncpoint_outbox"


class GuidedProject:
    """A project directory and its guide. Only the worker is given a broker."""

    def __init__(self, framework: str, directory: Path, url: str, topic: str) -> None:
        text, _ = split_guide(framework)
        # Other tests share the broker, so the topic and the group get unique names.
        for prefix in ("send(", "consumer(", "(coordinator, "):
            text = text.replace(f'{prefix}"orders"', f'{prefix}"{topic}"')
        self.snippets = dict(snippets(text.replace('"shipping"', f'"{topic}"')))
        self.save_sql, commands = blocks(text, "sh")
        self.migrate, self.worker = commands.splitlines()
        self.directory = directory
        self.url = url
        self.topic = topic
        self.environment = os.environ | {
            "LOG_URL": url,
            "KAFKA_SERVERS": CLOSED_ADDRESS,
            "PATH": os.pathsep.join([str(Path(sys.executable).parent), os.defpath]),
        }
        self.environment.pop("DJANGO_SETTINGS_MODULE", None)

    def write(self, files: dict[str, str]) -> None:
        for name, text in files.items():
            (self.directory / name).parent.mkdir(parents=True, exist_ok=True)
            (self.directory / name).write_text(text)

    def run(self, script: str) -> str:
        command = ["sh", "-ec", script]
        done = subprocess.run(
            command, cwd=self.directory, env=self.environment, capture_output=True, text=True
        )
        assert done.returncode == 0, done.stdout + done.stderr
        return done.stdout + done.stderr

    def run_worker(self, servers: str, expected_row: str) -> list[bytes]:
        """Run the worker until the handler has written a row, and return the topic's values."""
        environment = self.environment | {"KAFKA_SERVERS": servers}
        with subprocess.Popen(self.worker.split(), cwd=self.directory, env=environment) as worker:
            try:
                until_blocking(lambda: worker.poll() or query(self.url, expected_row))
                until_blocking(lambda: worker.poll() or not query(self.url, BACKLOG))
            finally:
                worker.terminate()
        assert worker.returncode == 0
        return [record.value for record in asyncio.run(read_committed(servers, self.topic))]


def count_new_lines(before: str, after: str) -> int:
    """Count the added and changed lines that are not blank."""
    changes = difflib.ndiff(before.splitlines(), after.splitlines())
    return sum(line.startswith("+") and line.strip() != "+" for line in changes)


def test_existing_django_project_publishes_with_15_lines(stock_server, broker, topic, tmp_path):
    project = GuidedProject("django", tmp_path, new_database(stock_server), topic)
    project.run("python -m django startproject shop .")
    project.environment["DJANGO_SETTINGS_MODULE"] = "shop.settings"
    settings = (tmp_path / "shop/settings.py").read_text() + existing.DJANGO_SETTINGS
    project.write(existing.DJANGO | {"shop/settings.py": settings})
    project.run("python manage.py makemigrations orders")

    files = project.snippets
    optional = {name: files.pop(name) for name in ("orders/handlers.py", "orders/test_events.py")}
    receiver_body = existing.DJANGO["orders/models.py"].rpartition("**kwargs):\n")[2]
    files["orders/models.py"] += receiver_body
    new_lines = {
        name: count_new_lines(existing.DJANGO.get(name, ""), code)
        for name, code in files.items()
        if "/migrations/" not in name
    }
    assert new_lines.keys() == {"shop/transactions.py", "orders/models.py"}
    assert sum(new_lines.values()) <= MAX_NEW_LINES

    project.write(files)
    project.run(project.save_sql + project.migrate)
    project.run("python manage.py shell -c 'import orders.tests; orders.tests.order_and_pay()'")
    project.write(optional)
    assert "Ran 2 tests" in project.run("python manage.py test --no-input")
    shipped = "SELECT 1 FROM orders_order WHERE status = 'shipped'"
    assert project.run_worker(broker.bootstrap_servers, shipped) == [b"new", b"checked", b"paid"]
    assert query(project.url, "SELECT status FROM orders_order") == [("shipped",)]


@pytest.mark.parametrize("framework", ["fastapi", long("flask")])
def test_sqlalchemy_project_publishes_and_consumes(
    framework, stock_server, broker, topic, tmp_path
):
    project = GuidedProject(framework, tmp_path, new_database(stock_server), topic)
    query(project.url, existing.TABLES)
    project.write(getattr(existing, framework.upper()) | project.snippets)
    project.run(project.save_sql)
    project.run(f"unset KAFKA_SERVERS; {project.migrate}")  # it cannot load the configuration
    passed = {"fastapi": "2 passed", "flask": "1 passed"}[framework]
    assert passed in project.run("pytest --asyncio-mode=auto")
    project.run("python client.py")
    project.run("alembic downgrade base")  # the record and the saga must stay
    assert query(project.url, "SELECT name FROM syncpoint_saga_outbox") == [("pay",)]
    values = project.run_worker(broker.bootstrap_servers, "SELECT 1 FROM shipment, charge")
    assert query(project.url, "SELECT item FROM charge") == [("desk",)]
    assert values == [b'{"item":"desk"}']
    assert query(project.url, "TABLE orders") == query(project.url, "TABLE shipment") == [("desk",)]
