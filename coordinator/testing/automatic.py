"""The temporary logs that coordinators get by themselves in Django's tests.

A coordinator moves to one when it opens, so a test that never opens it pays nothing. The runner's
hooks, in `syncpoint.django.runners`, call `reset` between tests.
"""

from __future__ import annotations

import threading
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from typing import Any

from syncpoint.saga.worker.extension import list_runtimes
from syncpoint.saga.worker.on_demand import begin_on_demand, end_on_demand

from ..coordinator import Coordinator, list_created
from ..stores.postgresql.url import DEFAULT_SCHEMA, parse_log_address
from .isolation import (
    LogSwitch,
    TemporaryLog,
    follow_django_alias,
    is_postgres_log,
    is_test_log,
    normalize_servers,
)


class AutomaticLogs:
    """The temporary logs of the running test."""

    def __init__(self) -> None:
        self._lock = threading.Lock()  # the threads of a live server open coordinators too
        self._logs: dict[object, TemporaryLog] = {}
        """By the configured log, so that coordinators that share a log share the new one."""
        self._switches: dict[Coordinator, LogSwitch] = {}
        self._urls: dict[Coordinator, str] = {}

    def redirect(self, coordinator: Coordinator) -> None:
        """Move a coordinator that is about to open to a temporary log, if it needs one."""
        with self._lock:
            if group := self._find_group(coordinator):
                key = self._identify_log(coordinator)
                if key not in self._logs:
                    self._logs[key] = TemporaryLog(_choose_address(coordinator.log_url, group))
                self._urls[coordinator] = self._logs[key].url
                self._switches[coordinator] = LogSwitch(coordinator)
                self._switches[coordinator].start(self._urls[coordinator], offline=False)
            end_on_demand(coordinator)
            if self._is_redirected(coordinator):
                begin_on_demand(coordinator, is_automatic=True)
            elif list_aliases(coordinator) and _is_client(coordinator):
                # A client under `clean_log`, as the Django app's is, has no worker to wait for.
                begin_on_demand(coordinator, is_automatic=False)

    @contextmanager
    def closed(self, coordinator: Coordinator) -> Iterator[None]:
        """Keep a coordinator closed during the block, with the URL of the test's log."""
        before = LogSwitch(coordinator)
        before.close()
        self.redirect(coordinator)
        try:
            yield
        finally:
            before.resume(reopens=True)

    def reset(self, *, reopens: bool = True) -> None:
        """Delete the temporary logs, and close the coordinators that are open on a configured one.

        The next synchronous call opens a coordinator again. With `reopens`, one that was open on
        the test's own event loop is reopened there.
        """
        if not all(map(self._is_redirected, self._switches)):
            return  # a `clean_log` block has yet to return to these logs
        affected = [
            each for each in list_created() if each in self._switches or self._find_group(each)
        ]
        with ExitStack() as stack:
            for before in map(LogSwitch, affected):
                stack.callback(before.resume, reopens=reopens)
                stack.callback(before.close)
            stack.callback(self._forget)
            for log in self._logs.values():
                stack.callback(log.delete, is_used=True)
            for switch in self._switches.values():
                stack.callback(switch.recover)
            for switch in self._switches.values():  # all stop before any recovers
                stack.callback(switch.stop)

    def _forget(self) -> None:
        for coordinator, switch in self._switches.items():
            switch.restore()
            end_on_demand(coordinator)
        self._logs.clear()
        self._switches.clear()
        self._urls.clear()

    def _is_redirected(self, coordinator: Coordinator) -> bool:
        return coordinator.log_url == self._urls.get(coordinator)

    def _find_group(self, coordinator: Coordinator) -> list[Coordinator]:
        """Return the coordinators with a Django participant that use this one's configured log."""
        if is_test_log(coordinator.log_url):
            return []
        log = self._identify_log(coordinator)
        return [
            each
            for each in list_created()
            if list_aliases(each) and self._identify_log(each) == log
        ]

    def _identify_log(self, coordinator: Coordinator) -> object:
        """Return a key for the configured log, which ignores the login and the options of a URL."""
        switch = self._switches.get(coordinator)
        url = coordinator.log_url if switch is None else switch.configured_url
        if not is_postgres_log(url):
            return coordinator if url == "memory:" else url
        address = parse_log_address(url)
        return (
            *normalize_servers(address),
            address.get("dbname"),
            address.get("schema", DEFAULT_SCHEMA),
        )


def list_aliases(coordinator: Coordinator) -> list[Any]:
    """Return the `DjangoAlias` of each participant that has one."""
    aliases = (getattr(participant, "_django", None) for participant in coordinator.participants)
    return list(filter(None, aliases))


def _choose_address(configured: str, group: list[Coordinator]) -> dict[str, str] | None:
    """Return a test database for the temporary log, or None to keep it in memory.

    A participant that cannot prepare needs the log in its own database, so that one is preferred.
    """
    if not is_postgres_log(configured):
        return None
    urls = [
        alias.read_url()
        for coordinator in group
        for alias in list_aliases(coordinator)
        if alias.is_on_test_database()
    ]
    addresses = [parse_log_address(url) for url in urls if is_postgres_log(url)]
    name = follow_django_alias(parse_log_address(configured), group).get("dbname")
    return min(addresses, key=lambda address: address.get("dbname") != name, default=None)


def _is_client(coordinator: Coordinator) -> bool:
    runtimes = list_runtimes(coordinator)
    return bool(runtimes) and not any(runtime.registry.runs_sagas for runtime in runtimes)
