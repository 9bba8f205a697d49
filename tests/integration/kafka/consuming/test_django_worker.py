"""A Django handler under `syncpoint worker --relay`, and in a `TestCase`."""

from __future__ import annotations

import asyncio
import os
import subprocess
import sys
from pathlib import Path

import pytest
from psycopg.conninfo import conninfo_to_dict

from tests.support.waiting import PATIENCE, until_blocking

MODULE = "tests.integration.kafka.consuming.django_billing"
ROOT = Path(__file__).parents[4]


@pytest.fixture
def environment(orders, tmp_path):
    database = {key.upper(): value for key, value in conninfo_to_dict(orders.url).items()}
    database |= {"ENGINE": "django.db.backends.postgresql", "NAME": database.pop("DBNAME")}
    (tmp_path / "billing_settings.py").write_text(f"DATABASES = {{'default': {database!r}}}")
    return os.environ | {
        "PYTHONPATH": os.pathsep.join([str(tmp_path), str(ROOT)]),
        "DJANGO_SETTINGS_MODULE": "billing_settings",
        "BILLING_SERVERS": orders.servers,
        "BILLING_LOG": orders.log,
        "BILLING_TOPIC": orders.topic,
        "BILLING_GROUP": orders.group,
    }


def test_worker_consumes_relays_and_drains_on_sigterm(orders, environment, tmp_path):
    asyncio.run(orders.produce([1]))
    output = tmp_path / "output"
    command = [sys.executable, "-m", "syncpoint", "worker", "--relay", "--log-level", "info"]
    command += ["--app", f"{MODULE}:coordinator"]
    with output.open("w") as file:
        worker = subprocess.Popen(
            command, env=environment, stdin=subprocess.PIPE, stdout=file, stderr=file
        )
    try:
        until_blocking(lambda: "waiting\n" in output.read_text() or worker.poll() is not None)
        assert f"runs the consumers {orders.group} and the relay" in output.read_text()
        asyncio.run(orders.produce([9]))
        worker.terminate()
        until_blocking(lambda: "waits for its running handlers" in output.read_text())
        assert orders.read_handled() == [1]
        worker.communicate(b"\n", timeout=PATIENCE)
    finally:
        worker.kill()
        worker.wait()
        worker.stdin.close()
    assert worker.returncode == 0, output.read_text()
    assert orders.read_handled() == [1, 2]


def test_deliver_joins_django_test_case(orders, environment):
    program = f"import django, unittest; django.setup(); unittest.main({MODULE!r})"
    result = subprocess.run(
        [sys.executable, "-c", program],
        env=environment,
        capture_output=True,
        text=True,
        check=False,
    )
    assert result.returncode == 0, result.stderr
    assert "Ran 1 test" in result.stderr
    assert orders.read_handled() == []
    assert orders.query("SELECT value FROM syncpoint_outbox ORDER BY id") == []


@pytest.mark.parametrize(("flags", "message"), [(["--relay"], "is inf"), ([], "--relay")])
def test_worker_passes_the_round_interval_only_to_a_relay(environment, flags, message):
    command = [sys.executable, "-m", "syncpoint", "worker", "--round-interval", "inf", *flags]
    command += ["--app", f"{MODULE}:coordinator"]
    worker = subprocess.run(command, env=environment, capture_output=True, text=True, check=False)
    assert worker.returncode == 2
    assert message in worker.stderr
