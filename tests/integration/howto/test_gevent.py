"""gevent workers: the synchronous API in a patched process, and the examples under gunicorn."""

from __future__ import annotations

import re
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

from tests.integration.howto.serving import (
    BALANCE,
    ExampleDatabases,
    check_django_transfers,
    command,
    example_environment,
    serving,
)

CASES = Path(__file__).with_name("gevent_cases.py")
BIND = "--bind=fd://{}"
LONG = pytest.mark.long


@pytest.mark.parametrize(
    ("patched", "log"),
    [
        ("late", "sqlite"),
        pytest.param("early", "postgresql", marks=LONG),
        pytest.param("early", "sqlite", marks=LONG),
        pytest.param("late", "postgresql", marks=LONG),
    ],
)
def test_gevent_synchronous_api(
    shop: ExampleDatabases, postgres_servers, patched: str, log: str
) -> None:
    if log == "postgresql":
        postgres_servers[1].create_database(f"gevent_{patched}")
        shop.environment["SYNCPOINT_LOG"] = postgres_servers[1].url(f"gevent_{patched}")
    else:
        shop.environment["SYNCPOINT_LOG"] = f"sqlite:///{shop.folder / 'syncpoint.db'}"
    result = subprocess.run(
        [sys.executable, CASES, patched],
        env=example_environment(shop), capture_output=True, text=True, check=False,
    )  # fmt: skip
    assert result.returncode == 0, result.stdout + result.stderr
    assert result.stdout.split() == re.findall(r"^def (check_\w+)", CASES.read_text(), re.M)
    assert "Traceback" not in result.stderr, result.stderr


@pytest.mark.long
@pytest.mark.parametrize("options", [["--preload"], pytest.param([], marks=LONG)], ids=str)
def test_gevent_gunicorn_requests_contend_for_one_row(
    shop: ExampleDatabases, options: list[str]
) -> None:
    with serving(shop, [*command("gevent"), *options], socket_option=BIND) as server:

        def post(number: int) -> int:
            response = server.post("/transfers", f"k{number}", source="a1", target="b", amount=1)
            assert response.status_code == 200, response.text
            return int(response.json()["balance"])

        with ThreadPoolExecutor(16) as threads:
            balances = sorted(threads.map(post, range(32)))
    assert balances == list(range(BALANCE - 32, BALANCE))
    assert "Traceback" not in server.output()


@LONG
def test_gevent_gunicorn_runs_django(shop: ExampleDatabases) -> None:
    words = command("gevent", "flask_app:app", "django_app:wsgi")
    with serving(shop, words, socket_option=BIND) as server:
        check_django_transfers(server, shop)


def run_transaction_after(setup: str) -> subprocess.CompletedProcess[str]:
    program = (
        "import sys, types, syncpoint\n"
        "coordinator = syncpoint.Coordinator('memory:', cluster='shop')\n"
        f"{setup}\n"
        "with coordinator.blocking.transaction(): pass\n"
        "print([name for name in ('gevent', 'greenlet') if name in sys.modules])"
    )
    return subprocess.run(
        [sys.executable, "-c", program], capture_output=True, text=True, timeout=60, check=False
    )


@pytest.mark.parametrize(
    ("setup", "message"),
    [
        (
            "import gevent.monkey; gevent.monkey.patch_all(thread=False)",
            "gevent has patched this process only in part, without threading",
        ),
        (
            "coordinator.blocking.open(); import gevent.monkey; gevent.monkey.patch_all()",
            "gevent patched this process after the coordinator was opened",
        ),
        (
            "sys.modules['eventlet.patcher'] = types.SimpleNamespace(is_monkey_patched=bool)",
            "does not support eventlet",
        ),
    ],
    ids=["partial", "after-open", "eventlet"],
)
def test_unsupported_patches_are_rejected_by_name(setup: str, message: str) -> None:
    assert re.search(f"ConfigurationError: .*{message}", run_transaction_after(setup).stderr)


def test_gevent_is_not_imported_by_syncpoint() -> None:
    assert run_transaction_after("").stdout == "[]\n"
