"""The commands and snippets of the migrations guide, with real psql, Alembic and Django."""

from __future__ import annotations

import asyncio
import os
import re
import subprocess
import sys
from pathlib import Path

import pytest

from syncpoint import Coordinator
from syncpoint.participants.kafka.outbox.table import CREATE
from tests.integration.howto.page import blocks, guide, reference, snippets
from tests.support.coordinator.restricted_role import RestrictedDatabase, list_tables, psql_path
from tests.support.marks import long
from tests.support.servers.postgres import query

TEXT = guide("migrations")
ALEMBIC_COMMANDS, DJANGO_COMMANDS, ROLE_COMMANDS, _ = blocks(TEXT, "sh")
UPGRADE, OPERATIONS = blocks(TEXT, "python")
REVISION = "migrations/versions/syncpoint_tables.py"
MIGRATION = "orders/migrations/0002_syncpoint.py"
SNIPPETS = dict(snippets(reference("frameworks")))
TABLES = {
    "syncpoint.log",
    *(f"public.syncpoint_{name}" for name in ("fence", "barrier", "lra", "outbox")),
    "public.syncpoint_position",
    "public.syncpoint_dead_letter",
    "public.syncpoint_retry_request",
    "public.syncpoint_saga_outbox",
}

SHOP = """
import os
import sqlalchemy as sa
engine = sa.create_engine(os.environ["ADMIN_URL"].replace("postgresql", "postgresql+psycopg"))
metadata = sa.MetaData()
sa.Table("orders", metadata, sa.Column("id", sa.Integer, primary_key=True))
"""

ALEMBIC = """
from alembic.config import main
for command in ("upgrade head", "revision --autogenerate --rev-id second", "upgrade head", "check"):
    main(command.split())
"""

DJANGO_SETTINGS = """
import os
from psycopg.conninfo import conninfo_to_dict
url = conninfo_to_dict(os.environ["ADMIN_URL"])
INSTALLED_APPS = ["orders"]
DATABASES = {"default": {"ENGINE": "django.db.backends.postgresql", "NAME": url.pop("dbname")}}
DATABASES["default"].update({key.upper(): value for key, value in url.items()})
"""

MANAGE = """
from django.core.management import execute_from_command_line
execute_from_command_line()
"""

DJANGO_TEST = """
from django.db import connection
from django.test import TransactionTestCase
class Tables(TransactionTestCase):
    def test_tables_exist(self):
        assert connection.settings_dict["NAME"].startswith("test_")
        connection.cursor().execute("SELECT FROM syncpoint_fence, syncpoint.log")
"""

DJANGO = """
import django
from django.core.management import call_command
from django.db import connection
django.setup()
call_command("migrate")
connection.cursor().execute("INSERT INTO syncpoint_fence VALUES ('kept', 1)")
for command in (
    "makemigrations --check", "flush --no-input", "inspectdb", "migrate orders zero", "migrate",
    "test orders --no-input",
):
    call_command(*command.split())
"""


@pytest.fixture
def project(postgres_server, tmp_path) -> RestrictedDatabase:
    database = RestrictedDatabase(postgres_server, tmp_path)
    files = {
        "migrations/env.py": SNIPPETS["migrations/env.py"],
        "orders/migrations/0001_initial.py": "from django.db.migrations import Migration",
        "shop.py": SHOP,
    }
    write_files(tmp_path, files)
    return database


@pytest.fixture(params=[long("unordered"), "ordered", "upgraded"])
def outbox_kind(request, project) -> str:
    """Configure the outbox. An upgraded one is ordered, but has a row in a table that is not."""
    if request.param == "unordered":
        project.configure(extra="ordered = false")
    if request.param == "upgraded":
        insert = "INSERT INTO syncpoint_outbox (participant, topic) VALUES ('events', 'old')"
        query(project.admin_url, f"{CREATE}; {insert}")
    return request.param


def assert_outbox_works(project, kind):
    async def send():
        coordinator = Coordinator.from_config(project.config)
        async with coordinator, coordinator.transaction():
            await coordinator.participant("events").send("new", b"")

    asyncio.run(send())
    # The trigger replaces a new row's id with the next one.
    rows = {
        "unordered": [(1, "new")],
        "ordered": [(2, "new")],
        "upgraded": [(1, "old"), (3, "new")],
    }
    assert query(project.url, "SELECT id, topic FROM syncpoint_outbox ORDER BY id") == rows[kind]


def substitute_role(text, project):
    return text.replace("role app", f"role {project.role}")


def write_files(directory, files):
    for name, text in files.items():
        (directory / name).parent.mkdir(parents=True, exist_ok=True)
        (directory / name).write_text(text)


def run(project, *command, **variables):
    path = os.pathsep.join([str(Path(sys.executable).parent), str(psql_path().parent), os.defpath])
    result = subprocess.run(
        command,
        cwd=project.config.parent,
        env={**os.environ, "ADMIN_URL": project.admin_url, "PATH": path, **variables},
        capture_output=True,
        text=True,
    )
    assert result.returncode == 0, result.stdout + result.stderr
    return result.stdout + result.stderr


def edit_migration(path, pattern, replacement):
    """Replace a part of a generated migration, and import `Path`, as the guide says."""
    text, count = re.subn(pattern, replacement, path.read_text(), flags=re.DOTALL)
    assert count == 1
    path.write_text(f"from pathlib import Path\n{text}")


def test_migration_option_is_rejected_with_apply(project):
    assert "give only one" in run(project, "sh", "-c", "! syncpoint schema --migration --apply")
    assert list_tables(project.admin_url) == set()


def test_role_commands_create_tables_and_can_be_repeated(project):
    output = run(project, "sh", "-ec", substitute_role(ROLE_COMMANDS, project))
    assert "Found the tables" in output and "Created" not in output
    assert list_tables(project.admin_url) == TABLES
    query(project.url, "SELECT FROM " + ", ".join(TABLES))


def test_alembic_creates_tables_and_never_drops_them(project, outbox_kind, tmp_path):
    import alembic

    template = Path(alembic.__file__).parent / "templates/generic/script.py.mako"
    files = {
        "alembic.ini": "[alembic]\nscript_location = migrations\n",
        "migrations/script.py.mako": template.read_text(),
    }
    write_files(tmp_path, files)
    (tmp_path / "migrations/versions").mkdir()
    run(project, "alembic", "revision", "--rev-id", "first")
    run(project, "sh", "-ec", substitute_role(ALEMBIC_COMMANDS, project))
    edit_migration(tmp_path / REVISION, r"def upgrade\(.*?pass\n", UPGRADE)
    query(project.admin_url, "CREATE TABLE legacy_report (); CREATE TABLE obsolete ()")
    assert "No new upgrade operations" in run(project, sys.executable, "-c", ALEMBIC)
    own = {"public.orders", "public.legacy_report", "public.alembic_version"}
    assert list_tables(project.admin_url) == TABLES | own
    query(project.url, "SELECT FROM " + ", ".join(TABLES))
    assert_outbox_works(project, outbox_kind)


def test_django_commands_create_tables_and_keep_their_rows(project, outbox_kind, tmp_path):
    files = {"settings.py": DJANGO_SETTINGS, "orders/tests.py": DJANGO_TEST}
    packages = ("orders/__init__.py", "orders/models.py", "orders/migrations/__init__.py")
    write_files(tmp_path, files | dict.fromkeys(packages, ""))
    write_files(tmp_path, {"manage.py": MANAGE})
    commands = substitute_role(DJANGO_COMMANDS, project)
    run(project, "sh", "-ec", commands, DJANGO_SETTINGS_MODULE="settings")
    edit_migration(tmp_path / MIGRATION, r"operations = \[.*?\]", OPERATIONS)
    output = run(project, sys.executable, "-c", DJANGO, DJANGO_SETTINGS_MODULE="settings")
    for expected in ("No changes detected", "class SyncpointFence", "Ran 1 test"):
        assert expected in output
    assert list_tables(project.admin_url) == TABLES | {"public.django_migrations"}
    assert query(project.url, "SELECT name FROM syncpoint_fence") == [("kept",)]
    assert_outbox_works(project, outbox_kind)
