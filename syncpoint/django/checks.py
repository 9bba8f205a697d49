"""The app's system check. It connects to nothing."""

from __future__ import annotations

from django.core import checks
from django.db import router

from syncpoint.coordinator.errors import ConfigurationError
from syncpoint.saga.worker.extension import list_runtimes

from .project import load_project
from .tables import APP_LABEL


def check_project(**_: object) -> list[checks.CheckMessage]:
    """Report mistakes in the setting, in the definitions of sagas, and in database routers."""
    project = load_project()
    if isinstance(project, list):
        return project
    messages = []
    for runtime in list_runtimes(project.coordinator):
        try:
            runtime.registry.check()
        except ConfigurationError as error:
            messages.append(checks.Error(str(error), obj="sagas", id="syncpoint.E007"))
    for alias in dict.fromkeys((*project.databases, project.log_alias)):
        if alias is not None and not router.allow_migrate(alias, APP_LABEL):
            problem = f"a database router keeps `migrate` from creating the tables in {alias!r}"
            fix = f"Let its allow_migrate() accept the app {APP_LABEL!r} there."
            messages.append(checks.Warning(problem, fix, "DATABASE_ROUTERS", "syncpoint.W001"))
    return messages
