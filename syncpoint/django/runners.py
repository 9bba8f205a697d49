"""Keep the tests of Django's runner and of pytest-django away from the configured decision log.

Only a runner or `manage.py testserver` makes a process a test run. The name of a database,
`django.test.Client` and `setup_test_environment()` alone do not, because production code may have
each of them, and would lose its sagas to a temporary log. Other processes get none of these hooks.

Neither runner has a public hook that needs no configuration. So this module wraps Django's methods,
and registers a plugin in the running pytest.
"""

from __future__ import annotations

import gc
import sys
from collections.abc import Callable, Generator
from contextlib import AbstractContextManager
from functools import cache, partial, wraps
from typing import TYPE_CHECKING, Any

from django.conf import settings
from django.db import connections

from syncpoint.coordinator.coordinator import Coordinator, list_created, open_listeners
from syncpoint.coordinator.runtime.django_connections import is_test_environment_set_up
from syncpoint.coordinator.runtime.import_hook import call_when_imported
from syncpoint.coordinator.schema.selection import select_schemas

if TYPE_CHECKING:
    from syncpoint.coordinator.testing.automatic import AutomaticLogs

_RUNNER_MODULE = "django.test.runner"
_TESTSERVER_MODULE = "django.core.management.commands.testserver"
_PLUGIN_NAME = "syncpoint-django"
_FLUSHED_TABLES = frozenset(
    (
        "syncpoint_barrier",
        "syncpoint_dead_letter",
        "syncpoint_fence",
        "syncpoint_lra",
        "syncpoint_outbox",
        "syncpoint_position",
        "syncpoint_retry_request",
        "syncpoint_saga_outbox",
    )
)
_pytest_configs: list[Any] = []
"""The sessions of pytest-django that are running in this process."""
_testservers: list[Any] = []
"""The `testserver` commands that have started. Their alias never returns to its real database."""


def is_test_run() -> bool:
    """Return True while Django's test runner, pytest-django or `testserver` runs here."""
    if _pytest_configs or _testservers:
        return True
    return _RUNNER_MODULE in sys.modules and is_test_environment_set_up()


def watch_for_runners() -> None:
    """Install the hooks if a runner is loaded, now or later. Idempotent."""
    call_when_imported(_RUNNER_MODULE, _hook_django_runner)
    call_when_imported(_TESTSERVER_MODULE, _hook_testserver)
    if "pytest_django.plugin" in sys.modules and not _pytest_configs:
        _hook_pytest()


def closed_on_test_log(coordinator: Coordinator) -> AbstractContextManager[None]:
    """Prepare for a command in a test. It may read a log without opening a coordinator."""
    return _get_logs().closed(coordinator)


@cache
def _get_logs() -> AutomaticLogs:
    from syncpoint.coordinator.testing.automatic import AutomaticLogs

    return AutomaticLogs()


def _redirect(coordinator: Coordinator) -> None:
    if is_test_run():
        _get_logs().redirect(coordinator)


def _reset(*_: object) -> None:
    _get_logs().reset()


def _release(*_: object) -> None:
    """Close all connections to a database that is about to be copied or dropped."""
    _get_logs().reset(reopens=False)


def _wrap(
    owner: type,
    name: str,
    *,
    before: Callable[[Any], None] | None = None,
    after: Callable[[Any], None] | None = None,
) -> None:
    """Call functions with the instance around a method, in a test run only."""
    method = getattr(owner, name)

    @wraps(method)
    def wrapper(instance: Any, *args: Any, **options: Any) -> Any:
        if before is not None and is_test_run():
            before(instance)
        result = method(instance, *args, **options)
        if after is not None and is_test_run():
            after(instance)
        return result

    setattr(owner, name, wrapper)


@cache
def _hook_databases() -> None:
    """Install the hooks that both runners need."""
    from django.db.backends.base.creation import BaseDatabaseCreation
    from django.test import TransactionTestCase

    open_listeners.append(_redirect)
    _wrap(BaseDatabaseCreation, "create_test_db", before=_reset, after=_finish_database)
    _wrap(BaseDatabaseCreation, "clone_test_db", before=_release)
    _wrap(BaseDatabaseCreation, "setup_worker_connection", after=_reset)
    _wrap(BaseDatabaseCreation, "destroy_test_db", before=_release)
    _wrap(TransactionTestCase, "_fixture_teardown", before=_flush_tables)


@cache
def _hook_django_runner() -> None:
    from unittest import TestCase

    runner = sys.modules[_RUNNER_MODULE]
    _hook_databases()
    _wrap(runner.DiscoverRunner, "setup_test_environment", after=_reset)
    _wrap(runner.DiscoverRunner, "teardown_test_environment", before=_release)
    _wrap(runner.ParallelTestSuite, "run", before=_release)  # it forks
    _wrap(TestCase, "run", before=_isolate_test)


@cache
def _hook_testserver() -> None:
    command = sys.modules[_TESTSERVER_MODULE].Command
    handle = command.handle

    @wraps(handle)
    def wrapper(instance: Any, *args: Any, **options: Any) -> Any:
        _testservers.append(instance)
        _hook_databases()
        return handle(instance, *args, **options)

    command.handle = wrapper


def _isolate_test(test: Any) -> None:
    if not _pytest_configs:  # its plugin also covers the test's fixtures
        _reset()
        test.addCleanup(_reset)


def _hook_pytest() -> None:
    import pytest

    class Plugin:
        @pytest.hookimpl(tryfirst=True)
        def pytest_runtest_setup(self) -> None:
            _reset()

        @pytest.hookimpl(wrapper=True)
        def pytest_runtest_teardown(self) -> Generator[None]:
            try:
                return (yield)
            finally:
                _reset()

    # pytest does not publish its configuration to code that is not a plugin yet.
    for config in gc.get_referrers(pytest.Config):
        if type(config) is pytest.Config and not config.pluginmanager.has_plugin(_PLUGIN_NAME):
            _hook_databases()
            config.pluginmanager.register(Plugin(), _PLUGIN_NAME)
            _pytest_configs.append(config)
            config.add_cleanup(partial(_pytest_configs.remove, config))
            config.add_cleanup(_release)


def _finish_database(creation: Any) -> None:
    """Create the tables that the migrations would have created, if the runner has skipped those."""
    _reset()
    connection = creation.connection
    is_migrated = connection.settings_dict["TEST"]["MIGRATE"] is not False
    # pytest-django's --nomigrations replaces the dict by an object that has every key.
    if is_migrated and _PLUGIN_NAME not in settings.MIGRATION_MODULES:
        return
    for coordinator in list_created():
        names = [
            participant.name
            for participant in coordinator.participants
            if getattr(getattr(participant, "_django", None), "alias", None) == connection.alias
        ]
        for schema in select_schemas(coordinator, names) if names else ():
            with connection.cursor() as cursor:
                for statement in schema.statements(()):
                    cursor.execute(statement)


def _flush_tables(test: Any) -> None:
    """Empty the tables that `flush` skips because they have no model, once no step can write."""
    try:
        _reset()
    finally:
        for alias in test._databases_names(include_mirrors=False):
            connection = connections[alias]
            with connection.cursor() as cursor:
                for table in _FLUSHED_TABLES & set(connection.introspection.table_names(cursor)):
                    cursor.execute(f"DELETE FROM {table}")
