"""Keep the app's default names from stranding the rows that a project has stored under others."""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from typing import Any

from django.conf import settings
from django.core.management import CommandError
from django.db import connections

from .project import require_project
from .tables import APP_LABEL

_KAFKA_TABLES = ("syncpoint_outbox", "syncpoint_position", "syncpoint_dead_letter")


def check_stored_names(using: str, plan: Iterable[tuple[Any, bool]] = (), **_: object) -> None:
    """Stop the first `migrate` if adopted tables have rows only under other names than a default.

    The rows may be another service's, so any name that the setting states is accepted.
    """
    applied = [(each.app_label, each.name) for each, is_backwards in plan if not is_backwards]
    if (APP_LABEL, "0001_initial") not in applied:
        return
    project = require_project()
    problems = []
    if using in project.databases and settings.SYNCPOINT.get("cluster") is None:
        stored = _read_names(using, "cluster", ["syncpoint_saga_outbox"])
        problems += _compare(stored, project.coordinator.cluster, "SYNCPOINT['cluster']")
    if using == project.outbox_alias and project.kafka is not None:
        given = settings.SYNCPOINT["kafka"]
        if not isinstance(given, Mapping) or "name" not in given:
            stored = _read_names(using, "participant", _KAFKA_TABLES)
            key = "'name' in SYNCPOINT['kafka'], beside 'bootstrap_servers',"
            problems += _compare(stored, project.kafka.name, key)
    if problems:
        raise CommandError("\n".join(problems))


def _read_names(alias: str, column: str, tables: Iterable[str]) -> set[str]:
    connection = connections[alias]
    names: set[str] = set()
    with connection.cursor() as cursor:
        for table in set(tables) & set(connection.introspection.table_names(cursor)):
            cursor.execute("SELECT has_table_privilege(%s, 'SELECT')", [table])
            if cursor.fetchone()[0]:  # a service that only sends may lack it
                cursor.execute(f"SELECT DISTINCT {column} FROM {table} WHERE {column} <> ''")
                names.update(name for (name,) in cursor.fetchall())
    return names


def _compare(stored: set[str], default: str, key: str) -> list[str]:
    if not stored or default in stored:
        return []
    return [
        f"Syncpoint's tables have rows under the name {' and '.join(map(repr, sorted(stored)))}, "
        f"which the app would ignore under its default {default!r}. Fix: set {key} to the former "
        f"name, or to {default!r} if the rows belong to another service"
    ]
