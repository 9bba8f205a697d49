"""Create Syncpoint's tables with `migrate`, on Django's own connections.

The statements are those of `syncpoint schema`. They create what is missing and keep all rows, so
they also adopt existing tables. A release that changes a definition ships a migration that runs
them again, which `migrate --check` then reports.
"""

from __future__ import annotations

from typing import Any

from django.db import connections, router
from django.db.migrations.operations.base import Operation

from syncpoint.coordinator.schema.selection import log_schemas, select_schemas

from .project import require_project

APP_LABEL = "syncpoint"


class InstallTables(Operation):  # type: ignore[misc]
    """Create or update the tables that the setting `SYNCPOINT` needs in the migrated database."""

    def state_forwards(self, app_label: str, state: object) -> None:
        """Change nothing, since the tables have no models."""

    def database_forwards(self, app_label: str, schema_editor: Any, *states: object) -> None:
        """Run the statements, or collect them for `sqlmigrate`."""
        for statement in _list_statements(schema_editor.connection.alias):
            schema_editor.execute(statement, params=None)

    def database_backwards(self, app_label: str, schema_editor: Any, *states: object) -> None:
        """Keep the tables, which may hold decisions, unfinished sagas and unpublished records."""

    def describe(self) -> str:
        """Return the line of `migrate --plan`."""
        return "Create Syncpoint's missing tables (reversing keeps them)"


def install_after_migrate(using: str, plan: object = None, **_: object) -> None:
    """Add the tables of a key or an alias that was configured after the migrations were applied."""
    if plan is not None and _list_statements(using):  # `flush` sends the signal without a plan
        with connections[using].schema_editor() as editor:
            InstallTables().database_forwards(APP_LABEL, editor)


def _list_statements(alias: str) -> list[str]:
    project = require_project()
    schemas = log_schemas(project.log_url) if alias == project.log_alias else []
    if alias in project.databases:
        schemas += select_schemas(project.coordinator, [project.databases[alias].name])
    if not schemas or not router.allow_migrate(alias, APP_LABEL):
        return []
    statements = [statement for schema in schemas for statement in schema.statements(())]
    if connections[alias].vendor != "postgresql":
        return statements
    from syncpoint.coordinator.stores.postgresql.client import LOCK_CREATION  # needs psycopg

    return [LOCK_CREATION, *statements]  # a starting worker may be creating the log
