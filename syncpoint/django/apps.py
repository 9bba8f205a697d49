"""The app's configuration, and the discovery of other apps' sagas and consumers."""

from __future__ import annotations

import re
from importlib import import_module
from importlib.util import find_spec
from typing import Any

from django.apps import AppConfig, apps
from django.conf import settings
from django.core import checks
from django.db.backends.signals import connection_created
from django.db.models.signals import post_migrate, pre_migrate
from django.utils.module_loading import autodiscover_modules, module_has_submodule

from syncpoint.coordinator.runtime.commands import DJANGO_PROGRAM, set_program

from .adoption import check_stored_names
from .checks import check_project
from .other_aliases import watch_other_alias
from .project import APP_NAME, Project, load_project
from .tables import APP_LABEL, install_after_migrate

_CHANNELS_IMPORT = re.compile(r"^\s*(from|import) channels\b", re.MULTILINE)


class SyncpointConfig(AppConfig):  # type: ignore[misc]
    """The app `syncpoint.django`. Loading it opens no connection and starts no thread."""

    name = APP_NAME
    label = APP_LABEL
    verbose_name = "Syncpoint"

    def ready(self) -> None:
        """Build the project's objects, and import the modules that define its work."""
        set_program(DJANGO_PROGRAM)
        checks.register(check_project, APP_LABEL)
        pre_migrate.connect(check_stored_names, sender=self)
        post_migrate.connect(install_after_migrate, sender=self)
        project = load_project()
        if not isinstance(project, Project):
            return  # the system checks report it
        if settings.SYNCPOINT.get("databases") is None:
            connection_created.connect(watch_other_alias)
        autodiscover_modules("sagas")
        if project.kafka is not None:
            _import_consumers()


def _import_consumers() -> None:
    for app in apps.get_app_configs():
        name = f"{app.name}.consumers"
        if module_has_submodule(app.module, "consumers") and not _is_only_for_channels(name):
            import_module(name)


def _is_only_for_channels(name: str) -> bool:
    """Return True for a module of Django Channels, which an app may ship without needing it."""
    spec: Any = find_spec(name)
    if spec.submodule_search_locations is not None:
        return False  # its submodules may declare handlers
    source = spec.loader.get_source(name) or ""
    return _CHANNELS_IMPORT.search(source) is not None and ".consumer(" not in source
