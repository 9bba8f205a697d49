"""`syncpoint.django` in a project with two databases; the cases are in `django_project`."""

from __future__ import annotations

import json
import os
import re
import secrets
import subprocess
import sys
from urllib.parse import urlsplit

import pytest

from syncpoint import Coordinator
from tests.support.marks import long
from tests.support.servers.postgres import gids, query
from tests.support.tools import ROOT

PROJECT = "tests.support.django_project"
RUNNER = ("django", "test", f"{PROJECT}.cases", "--no-input")
PYTEST = ("pytest", "-q", "-c", os.devnull, "--noconftest", "--rootdir", ".")
PYTEST += ("-p", "no:cacheprovider", "-p", "pytest_django.plugin", "-W", "error")
PYTEST += (f"{PROJECT.replace('.', '/')}/cases.py",)


def describe_database(url: str, **more: object) -> dict[str, object]:
    """Return an entry of `DATABASES`."""
    parts = urlsplit(url)
    return {
        "ENGINE": f"django.db.backends.{parts.scheme}",
        "HOST": parts.hostname,
        "PORT": parts.port,
        "USER": parts.username,
        "PASSWORD": parts.password,
        "NAME": parts.path[1:],
        "TEST": {"NAME": f"test_{secrets.token_hex(6)}"},
        "ATOMIC_REQUESTS": True,
        **more,
    }


@pytest.fixture
def run_module(request, database, postgres_server, tmp_path):
    """A function that runs a module on the project, whose login may create databases."""

    def run(arguments, driver, **more) -> str:
        url = postgres_server.url()
        if driver == "pymysql":
            mysql = request.getfixturevalue("mysql_database")
            url = mysql.server.url(mysql.name, "root")
        databases = {
            "default": describe_database(url, **more),
            "ledger": describe_database(database),
        }
        variables = {
            "DJANGO_SETTINGS_MODULE": f"{PROJECT}.settings",
            "DATABASES": json.dumps(databases),
            "DRIVER": driver,
            "LOG_URL": f"sqlite:///{tmp_path}/log.db",
            "PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1",
        }
        done = subprocess.run(
            [sys.executable, "-m", *arguments], cwd=ROOT, env=os.environ | variables,
            capture_output=True, text=True, timeout=280, check=False,
        )  # fmt: skip
        assert done.returncode == 0, done.stdout + done.stderr
        names = tuple(each["TEST"]["NAME"] for each in databases.values())
        assert not query(database, f"SELECT 1 FROM pg_database WHERE datname IN {names}")
        assert gids(database) == []
        return done.stdout + done.stderr

    return run


@pytest.mark.parametrize("driver", ["psycopg", long("pymysql", id="mysql")])
def test_django_runner_passes_a_sample_and_drops_its_databases(run_module, driver):
    sample = ("*InTest*view*", "*view_continues*", "*callbacks_run_once*", "*Explicit*flag*")
    sample += ("*snapshot_hides*", "*InTest*only*", "OneAlias", "AtomicRequests", "worker_thread")
    sample += ("*InTest*any_form*", "down_at_startup", "undone_atomic")
    assert "Ran 20 tests" in run_module([*RUNNER, *(f"-k{each}" for each in sample)], driver)


@pytest.mark.long
@pytest.mark.parametrize(
    ("driver", "settings"),
    [
        pytest.param("psycopg", {"CONN_MAX_AGE": 60, "CONN_HEALTH_CHECKS": True}, id="psycopg"),
        pytest.param("pymysql", {}, id="mysql"),
        pytest.param("psycopg2", {}, id="psycopg2"),
        pytest.param("psycopg", {"OPTIONS": {"pool": True}}, id="pool"),
    ],
)
def test_django_runner_passes_all_cases(run_module, driver, settings):
    assert "Ran 68 tests" in run_module(RUNNER, driver, **settings)


@pytest.mark.parametrize("runner", ["django", long("pytest")])
def test_saga_cannot_outlive_a_plain_atomic_block(run_module, runner):
    if runner == "django":
        arguments = ["django", "test", f"{PROJECT}.saga_cases", "--no-input"]
    else:
        arguments = [*PYTEST[:-1], f"{PROJECT.replace('.', '/')}/saga_cases.py"]
    assert re.search(r"Ran \d\d tests|\d\d passed", run_module(arguments, "psycopg"))


@pytest.mark.parametrize("selection", ["db_fixture", long("", id="all")])
def test_pytest_django_passes_and_drops_its_databases(run_module, selection):
    assert " passed" in run_module([*PYTEST, "-k", selection], "psycopg")


@pytest.mark.parametrize("driver", ["psycopg", long("pymysql", id="mysql")])
@pytest.mark.parametrize("command", ["recover", long("check")])
def test_command_loads_an_application_that_imports_models(run_module, command, driver, tmp_path):
    with Coordinator(f"sqlite:///{tmp_path}/log.db", cluster="shop").blocking:
        pass  # creates the log
    arguments = ["syncpoint", command, "--app", f"{PROJECT}.shop:coordinator"]
    assert run_module(arguments, driver)
