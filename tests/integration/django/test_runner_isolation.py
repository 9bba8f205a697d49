"""Django's runner and pytest-django keep a project's tests away from its real log and database."""

from __future__ import annotations

import json
import os
import re
import secrets
import socket
import subprocess
import sys
from contextlib import closing
from urllib.parse import urlsplit

import pytest

from syncpoint import Coordinator, Sagas
from syncpoint.participants.postgres.sql import saga_outbox_table
from tests.support.marks import long
from tests.support.servers.postgres import query
from tests.support.tools import ROOT

PROJECT = "tests.support.django_shop"
DJANGO = ("django", "test", "--no-input")
CASES = f"{PROJECT}.cases"
PYTEST = ("pytest", "-q", "-c", os.devnull, "--noconftest", "--rootdir", ".")
PYTEST += ("-p", "no:cacheprovider", "-p", "pytest_django.plugin", "-p", "xdist.plugin")
PYTEST += (f"{CASES.replace('.', '/')}.py",)
ALL_PASSED = r"Ran 9 tests|15 passed"
REAL_ROW = """
INSERT INTO syncpoint_saga_outbox (cluster, service, target_service, saga, kind, name, payload)
VALUES ('shop', 'shop', 'shop', 'real', 'start', 'pay', '')"""


class Shop:
    """The project on a real database, whose name is like that of a test database."""

    def __init__(self, server, brokers: str) -> None:
        self.name = f"test_{secrets.token_hex(6)}"
        query(server.url(), f"CREATE DATABASE {self.name}")
        self.server = server
        self.url = urlsplit(server.url())._replace(path=f"/{self.name}").geturl()
        self.variables = {"FORM": "explicit", "LOG_URL": self.url, "BROKERS": brokers}
        self.test_settings: dict[str, str] = {}

    def run(self, *arguments: str) -> str:
        parts = urlsplit(self.url)
        database = {
            "ENGINE": "django.db.backends.postgresql",
            "HOST": parts.hostname,
            "PORT": parts.port,
            "USER": parts.username,
            "PASSWORD": parts.password,
            "NAME": self.name,
            "TEST": self.test_settings,
            "ATOMIC_REQUESTS": True,
        }
        variables = self.variables | {
            "DJANGO_SETTINGS_MODULE": f"{PROJECT}.settings",
            "DATABASE": json.dumps(database),
            "PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1",
        }
        done = subprocess.run(
            [sys.executable, "-m", *arguments], cwd=ROOT, env=os.environ | variables,
            capture_output=True, text=True, timeout=280, check=False,
        )  # fmt: skip
        assert done.returncode == 0, done.stdout + done.stderr
        return done.stdout + done.stderr

    def list_real_sagas(self) -> list[str]:
        coordinator = Coordinator(self.variables["LOG_URL"], cluster="shop")
        sagas = Sagas(coordinator, service="shop", run=False)
        with coordinator.blocking:
            return [saga.id for saga in sagas.blocking.list(include_ended=True)]

    def list_test_databases(self) -> list[object]:
        rows = query(self.url, "SELECT datname FROM pg_database")
        return [name for (name,) in rows if self.name in str(name) and name != self.name]

    def check_untouched(self) -> None:
        assert self.list_real_sagas() == []
        assert self.list_test_databases() == []
        assert list_temporary_logs(self.url) == []


def list_temporary_logs(url: str) -> list[tuple[object, ...]]:
    return query(url, "SELECT nspname FROM pg_namespace WHERE nspname ~ '^syncpoint_test_'")


@pytest.fixture
def shop(stock_server):
    """A shop on a server that cannot prepare, so that its tests need the log in their database."""
    with closing(socket.socket()) as broker:
        broker.bind(("127.0.0.1", 0))  # it never listens
        shop = Shop(stock_server.start(), f"127.0.0.1:{broker.getsockname()[1]}")
        yield shop
    query(stock_server.url(), f"DROP DATABASE {shop.name} WITH (FORCE)")


@pytest.mark.parametrize(
    ("form", "arguments"),
    [
        pytest.param("app", (*DJANGO, CASES), id="app-django"),
        pytest.param("explicit", PYTEST, id="explicit-pytest"),
        long("explicit", (*DJANGO, CASES, "--reverse"), id="explicit-django"),
        long("app", (*PYTEST, "--nomigrations"), id="app-nomigrations"),
        long("app", (*PYTEST, "-n", "2"), id="app-xdist"),
    ],
)
def test_runner_gives_each_test_an_empty_log(shop, form, arguments):
    shop.variables["FORM"] = form
    output = shop.run(*arguments)
    assert re.search(ALL_PASSED, output)
    assert "cannot reach broker" not in output
    shop.check_untouched()


@pytest.mark.parametrize(
    ("method", "form"),
    [
        ("forkserver", "app"),
        ("fork", "explicit"),
        long("forkserver", "explicit"),
        long("spawn", "explicit"),
    ],
)
def test_parallel_runner_closes_a_coordinator_that_opened_at_startup(shop, method, form, tmp_path):
    (tmp_path / "manage.py").write_text(
        "import multiprocessing\n"
        "from django.core.management import execute_from_command_line\n"
        "if __name__ == '__main__':\n"
        f"    multiprocessing.set_start_method({method!r})\n"
        "    execute_from_command_line()\n"
    )
    shop.variables |= {"FORM": form, "OPEN_AT_START": "1", "PYTHONPATH": str(tmp_path)}
    shop.test_settings["NAME"] = f"custom_{shop.name}"
    assert re.search(ALL_PASSED, shop.run("manage", "test", CASES, "--parallel", "2"))
    shop.check_untouched()


@pytest.mark.long
def test_kept_database_has_nothing_of_the_earlier_run(shop):
    shop.variables["FORM"] = "app"
    for _ in range(2):
        assert re.search(ALL_PASSED, shop.run(*DJANGO, CASES, "--keepdb"))
    assert list_temporary_logs(shop.url.replace(shop.name, f"test_{shop.name}")) == []
    query(shop.url, f"DROP DATABASE test_{shop.name}")
    shop.check_untouched()


@pytest.mark.parametrize(
    "arguments",
    [
        pytest.param((*DJANGO, f"{CASES}.WithoutDatabase"), id="django"),
        long((*PYTEST, "-k", "WithoutDatabase or without_database"), id="pytest"),
    ],
)
def test_run_without_a_test_database_leaves_a_log_of_another_kind_alone(shop, arguments, tmp_path):
    shop.variables["LOG_URL"] = f"sqlite:///{tmp_path}/log.db"
    assert re.search("Ran 2 tests|4 passed", shop.run(*arguments))
    assert not (tmp_path / "log.db").exists()
    assert query(shop.url, "SELECT tablename FROM pg_tables WHERE tablename ~ 'syncpoint'") == []


@pytest.mark.parametrize(
    "arguments",
    [
        long((*DJANGO, f"{PROJECT}.late_cases"), id="django"),
        pytest.param((*PYTEST[:-1], f"{PROJECT.replace('.', '/')}/late_cases.py"), id="pytest"),
    ],
)
def test_coordinator_that_a_running_test_imports_is_isolated(shop, arguments):
    shop.variables["IMPORT_LATE"] = "1"
    assert re.search("Ran 3 tests|3 passed", shop.run(*arguments))
    shop.check_untouched()


def test_saga_outbox_of_a_real_database_is_not_moved(shop):
    query(shop.url, saga_outbox_table.CREATE)
    query(shop.url, REAL_ROW)
    shop.variables["OTHER_URL"] = shop.url
    assert "Ran 2 tests" in shop.run(*DJANGO, CASES, "-k", "compensated", "-k", "waits_for_it")
    assert query(shop.url, "SELECT saga, problem FROM syncpoint_saga_outbox") == [("real", None)]


def test_production_is_not_mistaken_for_a_test_nor_seen_by_its_commands(shop):
    shop.variables["FORM"] = "app"
    shop.run("django", "migrate", "--run-syncdb")
    shop.run(f"{PROJECT}.production")
    assert shop.list_real_sagas() == ["pay-once"]
    assert "Ran 2 tests" in shop.run(*DJANGO, f"{PROJECT}.command_cases")


def test_testserver_leaves_real_log_alone(shop, tmp_path):
    shop.variables["FORM"] = "app"
    (tmp_path / "empty.json").write_text("[]")
    assert "status 200" in shop.run(f"{PROJECT}.manual_test", str(tmp_path / "empty.json"))
    query(shop.url, f"DROP DATABASE test_{shop.name} WITH (FORCE)")
    shop.check_untouched()
