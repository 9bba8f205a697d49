"""Create Syncpoint's tables with `migrate`, on Django's own connections.

Each migration has a directory of scripts that never change: the statements of `syncpoint schema`
at its release. They create what is missing and keep all rows, so they also adopt existing tables.
"""

from __future__ import annotations

from importlib.resources import files
from typing import Any

from django.db import connections, router
from django.db.migrations.operations.base import Operation

from syncpoint.coordinator.schema.selection import log_schemas, select_schemas
from syncpoint.coordinator.stores.postgresql.url import PostgresURL

from .project import APP_NAME, require_project

APP_LABEL = "syncpoint"


class InstallTables(Operation):  # type: ignore[misc]
    """Run those scripts of a directory that `SYNCPOINT` needs in the migrated database."""

    def __init__(self, directory: str) -> None:
        self.directory = directory

    def state_forwards(self, app_label: str, state: object) -> None:
        """Change nothing, since the tables have no models."""

    def database_forwards(self, app_label: str, schema_editor: Any, *states: object) -> None:
        """Run the scripts, or collect them for `sqlmigrate`."""
        connection = schema_editor.connection
        split = connection.ops.prepare_sql_script
        scripts = self._read_scripts(connection)
        _execute(schema_editor, [statement for each in scripts for statement in split(each)])

    def database_backwards(self, app_label: str, schema_editor: Any, *states: object) -> None:
        """Keep the tables, which may hold decisions, unfinished sagas and unpublished records."""

    def describe(self) -> str:
        """Return the line of `migrate --plan`."""
        return "Create Syncpoint's missing tables (reversing keeps them)"

    def _read_scripts(self, connection: Any) -> list[str]:
        project = require_project()
        scripts = []
        if connection.alias == project.log_alias:
            schema = PostgresURL.parse(project.log_url).schema
            scripts.append(self._read("log").replace("{schema}", schema))
        if connection.alias in project.databases:
            scripts.append(self._read(connection.vendor))
        if connection.alias == project.outbox_alias:
            outbox = "ordered_outbox" if project.is_outbox_ordered else "outbox"
            scripts += [self._read(outbox), self._read("consumers")]
        return scripts

    def _read(self, name: str) -> str:
        directory = files(f"{APP_NAME}.migrations") / self.directory
        return (directory / f"{name}.sql").read_text("utf-8").strip()


def install_after_migrate(using: str, plan: object = None, **_: object) -> None:
    """Add the tables of a key or an alias that was configured after the migrations were applied."""
    if plan is None:  # `flush` sends the signal too
        return
    project = require_project()
    schemas = log_schemas(project.log_url) if using == project.log_alias else []
    if using in project.databases:
        schemas += select_schemas(project.coordinator, [project.databases[using].name])
    if schemas:
        with connections[using].schema_editor() as editor:
            _execute(editor, [statement for each in schemas for statement in each.statements(())])


def _execute(editor: Any, statements: list[str]) -> None:
    if not statements or not router.allow_migrate(editor.connection.alias, APP_LABEL):
        return
    if editor.connection.vendor == "postgresql":
        from syncpoint.coordinator.stores.postgresql.client import LOCK_CREATION  # needs psycopg

        editor.execute(LOCK_CREATION, params=None)  # a starting worker may be creating the log
    for statement in statements:
        editor.execute(statement, params=None)
