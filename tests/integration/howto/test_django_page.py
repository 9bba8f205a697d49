"""The files and commands of the page "Django without the app", added to a new project."""

from __future__ import annotations

import os
import re
import subprocess
import sys
from pathlib import Path

import pytest

from tests.integration.howto.page import blocks, reference, snippets, split_guide
from tests.support.coordinator.restricted_role import list_tables
from tests.support.servers.postgres import new_database, query

PUBLISHING, GUIDE = split_guide("django")
REFERENCE = reference("frameworks")

SETTINGS = """
import os
from psycopg.conninfo import conninfo_to_dict
url = conninfo_to_dict(os.environ["ACCOUNTS_URL"])
ALLOWED_HOSTS = ["testserver"]
DATABASES = {"default": {"ENGINE": "django.db.backends.postgresql", "NAME": url.pop("dbname")}}
DATABASES["default"].update({key.upper(): value for key, value in url.items()})
"""

URLS = """
from shop.views import sign_up
urlpatterns += [path("users", sign_up)]
"""

REQUESTS = """
from django.core.management import call_command
from django.test import Client
call_command("migrate")
client = Client(raise_request_exception=False)
assert client.post("/users", {"name": "alice"}).status_code == 201
assert client.post("/users", {"name": "taken"}).status_code == 500
"""

DELETIONS = """
from django.contrib.auth.models import User
from django.core.management import call_command
from django.db import transaction
from shop.signals import current
from shop.transactions import coordinator

call_command("migrate")
User.objects.create_user("outside").delete()
with transaction.atomic():
    User.objects.create_user("plain").delete()
seen = []
with coordinator.blocking.transaction():
    User.objects.create_user("inside").delete()
    transaction.on_commit(lambda: seen.append(current()))
assert seen == [None], seen
"""

SECOND_ALIAS = """
INSTALLED_APPS += ["books"]
ledger_name = conninfo_to_dict(os.environ["LEDGER_URL"])["dbname"]
DATABASES["ledger"] = DATABASES["default"] | {"NAME": ledger_name}
"""

SPAWN = """
import multiprocessing
multiprocessing.set_start_method("spawn", force=True)
"""

# Django starts at most one worker per test class.
SECOND_TEST_CLASS = """
from syncpoint.testing import clean_log

class LogTests(TransactionTestCase):
    def test_log_is_in_test_database(self):
        with clean_log(coordinator):
            self.assertIn("dbname=test_", coordinator.log_url)
"""

SECOND_WRITER = """
    def test_second_writer(self):
        from shop.transactions import ledger
        with coordinator.blocking.transaction():
            User.objects.create_user("carol")
            ledger.blocking.connection().execute("INSERT INTO entry (note) VALUES ('carol')")
"""

# The aliases already have the names that a test runner gives them.
LATE_IMPORT = """
import os
from syncpoint import Coordinator
from syncpoint.django import participant
from syncpoint.testing import clean_log

participants = [participant("sibling"), participant("default")]
coordinator = Coordinator(os.environ["ACCOUNTS_URL"], cluster="shop", participants=participants)
with clean_log(coordinator):
    print(coordinator.log_url)
"""


def build_coordinator_module() -> str:
    """Return the page's `shop/transactions.py` after its diff, for a project without Kafka."""
    code = dict(snippets(PUBLISHING))["shop/transactions.py"]
    [diff] = blocks(GUIDE, "diff")
    for hunk in diff.split("@@\n"):
        lines = hunk.splitlines(keepends=True)
        before = "".join(line[1:] for line in lines if line[0] != "+")
        after = "".join(line[1:] for line in lines if line[0] != "-")
        assert before in code
        code = code.replace(before, after)
    return re.sub(r".*Kafka.*\n|, events", "", code)


class Project:
    """A new Django project with the guide's files."""

    def __init__(self, directory: Path, accounts: str, ledger: str) -> None:
        self.directory = directory
        self.environment = os.environ | {
            "ACCOUNTS_URL": accounts,
            "LEDGER_URL": ledger,
            "LOG_URL": accounts,
            "PATH": os.pathsep.join([str(Path(sys.executable).parent), os.defpath]),
        }
        self.environment.pop("DJANGO_SETTINGS_MODULE", None)
        self.run(sys.executable, "-m", "django", "startproject", "shop", ".")
        self.append("shop/settings.py", SETTINGS)
        self.append("shop/urls.py", URLS)
        self.append("shop/transactions.py", build_coordinator_module())
        for name, code in snippets(GUIDE + REFERENCE):
            if name.startswith("shop/"):
                self.append(name, code)

    def append(self, name: str, code: str) -> None:
        path = self.directory / name
        path.parent.mkdir(parents=True, exist_ok=True)
        with path.open("a") as file:
            file.write(code)

    def edit_coordinator(self, old: str, new: str) -> None:
        path = self.directory / "shop/transactions.py"
        assert old in path.read_text()
        path.write_text(path.read_text().replace(old, new))

    def run(self, *command: str, code: int = 0) -> str:
        done = subprocess.run(
            command,
            cwd=self.directory,
            env=self.environment,
            capture_output=True,
            text=True,
            check=False,
        )
        assert done.returncode == code, done.stdout + done.stderr
        return done.stdout + done.stderr

    def manage(self, *arguments: str) -> str:
        return self.run(sys.executable, "manage.py", *arguments)


def test_django_guide_works_in_new_project(postgres_server, second_database, tmp_path):
    database = new_database(postgres_server)
    project = Project(tmp_path, database, second_database)
    check, _ = blocks(GUIDE, "sh")
    project.run("sh", "-ec", check)

    query(second_database, "INSERT INTO entry (note) VALUES ('taken')")
    project.manage("shell", "--command", REQUESTS)
    assert query(second_database, "SELECT note FROM entry ORDER BY id") == [("taken",), ("alice",)]
    assert "Ran 2 tests" in project.manage("test", "--no-input")
    assert query(database, "SELECT username FROM auth_user") == [("alice",)]


def test_signal_receiver_writes_only_in_global_transaction(
    postgres_server, second_database, tmp_path
):
    project = Project(tmp_path, new_database(postgres_server), second_database)
    project.manage("shell", "--command", DELETIONS)
    assert query(second_database, "SELECT note FROM entry") == [("deleted inside",)]


def test_command_without_settings_module_names_the_variable(tmp_path):
    project = Project(tmp_path, "unused", "unused")
    output = project.run("syncpoint", "check", "--app", "shop.transactions:coordinator", code=2)
    assert "Fix: set DJANGO_SETTINGS_MODULE" in output


def test_log_of_tests_follows_alias_to_its_test_database(stock_server, second_database, tmp_path):
    project = Project(tmp_path, new_database(stock_server), second_database)
    project.append("shop/tests.py", SECOND_WRITER)
    assert "Ran 3 tests" in project.manage("test", "--no-input")


@pytest.mark.parametrize(("tox", "suffix"), [("", ""), ("py312", "_py312_gw0")])
def test_clean_log_follows_alias_that_is_already_renamed(postgres_server, tmp_path, tox, suffix):
    project = Project(tmp_path, postgres_server.url("store"), "unused")
    project.environment["TOX_PARALLEL_ENV"] = tox
    names = {"default": f"test_store{suffix}", "sibling": f"test_store_2{suffix}"}
    for alias, name in names.items():
        postgres_server.create_database(name)
        setting = f"DATABASES[{alias!r}] = dict(DATABASES['default'], NAME={name!r})\n"
        project.append("shop/settings.py", setting)
    output = project.manage("shell", "--command", LATE_IMPORT)
    assert re.findall(r"dbname=(\w+)", output) == [names["default"]]


@pytest.mark.long
def test_clean_log_follows_alias_in_spawned_test_workers(stock_server, second_database, tmp_path):
    project = Project(tmp_path, new_database(stock_server), second_database)
    project.append("shop/settings.py", SPAWN)
    project.append("shop/tests.py", SECOND_TEST_CLASS)
    assert "Ran 3 tests" in project.manage("test", "--no-input", "--parallel", "2")


@pytest.mark.long
def test_worker_runs_saga_that_web_process_enqueued(postgres_server, second_database, tmp_path):
    database = new_database(postgres_server)
    project = Project(tmp_path, database, second_database)
    project.manage("migrate")
    _, start = blocks(GUIDE, "sh")
    command = ["sh", "-ec", start.replace("syncpoint worker", "exec syncpoint worker")]
    with subprocess.Popen(command, cwd=tmp_path, env=project.environment) as worker:
        try:
            project.environment["RUN_SAGAS"] = "0"
            project.manage("shell", "-c", "from shop.sagas import register; register('a').result()")
        finally:
            worker.terminate()
    assert worker.returncode == 0
    assert query(database, "SELECT is_active FROM auth_user") == [(True,)]
    assert query(second_database, "SELECT note FROM entry") == [("activated 1",)]


@pytest.mark.long
def test_migration_gives_each_alias_its_own_tables(postgres_server, tmp_path):
    accounts = new_database(postgres_server)
    ledger = new_database(postgres_server)
    project = Project(tmp_path, accounts, ledger)
    project.edit_coordinator(
        'PostgreSQL("ledger", os.environ["LEDGER_URL"])', 'participant("ledger")'
    )
    project.append("shop/settings.py", SECOND_ALIAS)
    name = "books/migrations/0001_syncpoint.py"
    project.append(name, dict(snippets(REFERENCE))[name])
    project.run("sh", "-ec", *blocks(REFERENCE, "sh"))
    project.append("books/migrations/__init__.py", "")
    project.manage("migrate")
    project.manage("migrate", "--database", "ledger")
    assert list_tables(accounts) - list_tables(ledger) == {"syncpoint.log"}
    assert "public.syncpoint_barrier" in list_tables(ledger)
