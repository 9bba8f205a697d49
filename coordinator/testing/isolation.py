"""`clean_log`: give an application's coordinators an empty, temporary decision log.

The configured log is never read or written. A log in PostgreSQL is replaced by a new schema in the
same database, because a participant that cannot prepare depends on the log being there. If
Django's test runner has replaced that database, the schema is in the test database.
"""

from __future__ import annotations

import asyncio
import os
import re
import secrets
from collections.abc import Callable, Coroutine
from contextlib import ExitStack
from types import TracebackType
from typing import Any

from syncpoint.participants.memory import Memory
from syncpoint.saga.worker.extension import list_runtimes

from ..barrier import Barrier, BarrierRow, BarrierStore
from ..coordinator import Coordinator
from ..engine.engine import TransactionEngine
from ..errors import ConfigurationError, TransactionError
from ..log import _named_memory_logs
from ..model import RunId
from ..runtime import asyncio_compat
from ..runtime.loop_thread import LoopThread, run_on_loop
from ..stores.postgresql.url import TEST_SCHEMA_PREFIX, PostgresURL, parse_log_address
from ..urls.postgresql import format_url, list_servers
from .assertions import settle
from .enqueued import count_stored_rows, delete_waiting_rows, list_uncleaned_databases
from .retries import DEFAULT_MAX_ATTEMPTS, retry_limit

RECOVERY_SECONDS = 10.0
"""How long the end of the block tries to complete transactions that a test left in doubt."""

_TEST_LOG = re.compile(rf"({TEST_SCHEMA_PREFIX}|^memory:testing-)[0-9a-f]{{16}}")


def clean_log(
    *coordinators: Coordinator,
    max_attempts: int | None = DEFAULT_MAX_ATTEMPTS,
    in_memory: bool = False,
    offline: bool = False,
) -> CleanLog:
    """Run a block on an empty log, without the idempotency keys, sagas and locks of other tests.

    Use it with `with`, or with `async with` if a coordinator is open on the running event loop.
    Coordinators that share a log share the new one. An open coordinator is reopened on it.

    At the end, unfinished sagas are dropped without compensation, transactions in doubt are
    completed, and the temporary log is deleted. The configured log is not changed. A synchronous
    step that is already running finishes in its thread. If the block has enqueued a saga on a
    connection, the cluster's rows in the saga outbox are deleted, so use test databases.

    Args:
        *coordinators: The application's coordinators.
        max_attempts: The limit of `retry_limit` within the block.
        in_memory: Use a log in memory even if the configured one is in PostgreSQL. By default that
            is replaced by a temporary schema, for which its role needs CREATE on the database.
            Use the same role for the participant in that database. The schema is used only if
            there is a PostgreSQL participant; a log in memory survives closing and `crash_at`.
        offline: Use a log in memory, and open only `Memory` participants, so that no server is
            needed. Replace the steps that use other participants with `mock_step`. Your own
            engines and clients are not blocked.

    Returns:
        The context manager.

    Raises:
        ConfigurationError: An argument is invalid.
        AssertionError: On leaving the block, if a transaction could not be completed.
    """
    if not coordinators or not all(isinstance(item, Coordinator) for item in coordinators):
        kinds = ", ".join(type(item).__name__ for item in coordinators) or "nothing"
        raise ConfigurationError(f"clean_log() got {kinds}: give the application's Coordinator")
    return CleanLog(tuple(dict.fromkeys(coordinators)), max_attempts, in_memory, offline)


class CleanLog:
    """The context manager that `clean_log` returns.

    Args:
        coordinators: The coordinators that get a temporary log.
        max_attempts: The limit of `retry_limit`.
        in_memory: Do not use a schema in PostgreSQL.
        offline: Do not open the participants that need a server.
    """

    def __init__(
        self,
        coordinators: tuple[Coordinator, ...],
        max_attempts: int | None,
        in_memory: bool,
        offline: bool = False,
    ) -> None:
        self._coordinators = coordinators
        self._max_attempts = max_attempts
        self._in_memory = in_memory
        self._offline = offline
        self._cleanup = ExitStack()

    def __enter__(self) -> None:
        self._ensure_not_open_here()
        groups: dict[object, list[Coordinator]] = {}
        for coordinator in self._coordinators:
            is_private = coordinator.log_url == "memory:"
            key = coordinator if is_private else coordinator.log_url
            groups.setdefault(key, []).append(coordinator)
        with ExitStack() as stack:
            stack.enter_context(retry_limit(*self._coordinators, max_attempts=self._max_attempts))
            for group in groups.values():
                _switch_to_temporary_log(
                    group, stack, in_memory=self._in_memory, offline=self._offline
                )
            self._cleanup = stack.pop_all()

    def __exit__(
        self,
        error_type: type[BaseException] | None,
        error: BaseException | None,
        traceback: TracebackType | None,
    ) -> None:
        try:
            self._cleanup.__exit__(error_type, error, traceback)
        except Exception as failure:
            if error is None:
                raise
            error.add_note(f"clean_log() also failed: {type(failure).__name__}: {failure}")

    async def __aenter__(self) -> None:
        await asyncio.to_thread(self.__enter__)

    async def __aexit__(
        self,
        error_type: type[BaseException] | None,
        error: BaseException | None,
        traceback: TracebackType | None,
    ) -> None:
        await asyncio.to_thread(self.__exit__, error_type, error, traceback)

    def _ensure_not_open_here(self) -> None:
        if asyncio_compat.running_loop() is not None and any(
            coordinator.loop is not None for coordinator in self._coordinators
        ):
            raise ConfigurationError(
                "`with clean_log()` cannot reopen a coordinator while an event loop runs in this "
                "thread: use `async with`"
            )


def _switch_to_temporary_log(
    group: list[Coordinator], stack: ExitStack, *, in_memory: bool, offline: bool
) -> None:
    """Move coordinators that share a log to a new one, and push the cleanup onto `stack`."""
    log = TemporaryLog(None if in_memory or offline else _choose_address(group))
    switches = [LogSwitch(coordinator) for coordinator in group]
    for switch in switches:
        switch.close()
        stack.callback(switch.restore)
    stack.callback(lambda: log.delete(is_used=any(switch.was_used for switch in switches)))
    for switch in switches if not offline else ():
        stack.callback(switch.delete_enqueued)
    for switch in switches:
        stack.callback(switch.recover)
    for switch in switches:  # all stop before any recovers
        stack.callback(switch.stop)
        switch.start(log.url, offline=offline)


def is_postgres_log(url: str) -> bool:
    return url.startswith(("postgresql:", "postgres:"))


def is_test_log(url: str) -> bool:
    """Return True for a temporary log, and for that of `syncpoint.testing.coordinator`."""
    return _TEST_LOG.search(url) is not None


def _choose_address(group: list[Coordinator]) -> dict[str, str] | None:
    """Return the database of the temporary log, or None if no participant can depend on it."""
    configured = group[0].log_url
    if not is_postgres_log(configured) or not any(
        hasattr(participant, "commit_carrying")  # `LoggingLastResource`, while closed
        for coordinator in group
        for participant in coordinator.participants
    ):
        return None
    address = follow_django_alias(parse_log_address(configured), group)
    address.pop("failover", None)  # `follow` would reject the substitutes of `offline`
    return address


class TemporaryLog:
    """A log with a random name, which the first coordinator that opens it creates.

    It is a schema in the PostgreSQL database at `address`, or else in memory.
    """

    def __init__(self, address: dict[str, str] | None) -> None:
        self._name = f"{TEST_SCHEMA_PREFIX}{secrets.token_hex(8)}"
        self._is_schema = address is not None
        self.url = f"memory:{self._name}"
        if address is not None:
            self.url = format_url(address | {"schema": self._name})

    def delete(self, *, is_used: bool) -> None:
        if not self._is_schema:
            _named_memory_logs.pop(self._name, None)
        elif is_used:
            import psycopg

            with psycopg.connect(PostgresURL.parse(self.url).conninfo) as connection:
                connection.execute("SET LOCAL lock_timeout = '10s'")
                connection.execute(f"DROP SCHEMA IF EXISTS {self._name} CASCADE")


def follow_django_alias(log: dict[str, str], group: list[Coordinator]) -> dict[str, str]:
    """Return the log's address, with the test database of a Django alias that shares it."""
    # The participant may have been created before or after the runner renamed its database.
    # Parallel runners also append the tox environment and the number of their worker.
    configured = re.escape(log.get("dbname", ""))
    tox = re.escape(os.environ.get("TOX_PARALLEL_ENV", ""))
    known_names = re.compile(rf"{configured}|test_{configured}(_{tox})?(_(gw)?[0-9]+)?")
    matches = []
    for participant in (each for coordinator in group for each in coordinator.participants):
        alias = getattr(participant, "_django", None)
        if alias is None or not alias.initial_url.startswith("postgresql:"):
            continue
        name = parse_log_address(alias.read_url()).get("dbname")
        initial = parse_log_address(alias.initial_url)
        is_same_login = _identify_login(initial) == _identify_login(log)
        if name and is_same_login and known_names.fullmatch(initial.get("dbname", "")):
            matches.append(name)
    # A sibling database such as `shop_2` also matches `shop`, but has the longer name.
    return log | {"dbname": min(matches, key=len)} if matches else log


def _identify_login(address: dict[str, str]) -> tuple[object, ...]:
    return normalize_servers(address), address.get("user")


def normalize_servers(address: dict[str, str]) -> list[tuple[str, str]]:
    return [(host, port or "5432") for host, port in list_servers(address)]


class _OfflineParticipant(Memory):
    """Takes the place of a participant that needs a server."""

    @property
    def barriers(self) -> BarrierStore:
        return _OfflineBarriers()


class _OfflineBarriers:
    """A `BarrierStore` for mocked steps, which write no barrier rows."""

    async def barrier(self, row: BarrierRow, *, timeout: float) -> Callable[[Any], Barrier]:
        def refuse(connection: Any) -> Barrier:
            raise ConfigurationError(
                f"step {row.step} opened its barrier in a test with offline=True: mock the step"
            )

        return refuse

    async def close(self, row: BarrierRow) -> bytes | None:
        return None

    def is_outage(self, error: BaseException) -> bool:
        return False

    async def forget(self, before: RunId, limit: int) -> int:
        return 0

    async def check(self) -> None:
        return None


class LogSwitch:
    """Moves one coordinator to a temporary log and back, on the event loop that has it open.

    As an extension of the coordinator, it notices when transactions are left to recovery.
    """

    def __init__(self, coordinator: Coordinator) -> None:
        self._coordinator = coordinator
        self.configured_url = coordinator.log_url
        self._previous_substitutes = coordinator._substitutes
        self._was_blocking_closed = coordinator.blocking._closed
        self._runs_recovery = coordinator._recovery_task is not None
        self._was_open = coordinator.loop is not None
        self._application_loop = None if coordinator.blocking._loop_thread else coordinator.loop
        self._engines: list[TransactionEngine] = []
        self._has_crashed = False
        self._stored_rows = count_stored_rows(coordinator)
        self.was_used = False

    def close(self) -> None:
        """Close the coordinator, however it was opened."""
        coordinator = self._coordinator
        if coordinator.blocking._loop_thread is not None:
            _run_in_new_loop(asyncio.to_thread(coordinator.blocking.close))
        if coordinator.loop is not None:
            _run_on(coordinator.loop, coordinator.close())

    def start(self, url: str, *, offline: bool) -> None:
        """Use the temporary log. A synchronous call opens the coordinator, as in a new process."""
        coordinator = self._coordinator
        coordinator._extensions.append(self)
        coordinator.log_url = url
        if offline:
            coordinator._substitutes = [
                each if isinstance(each, Memory) else _OfflineParticipant(each.name)
                for each in coordinator.participants
            ]
        self._allow_first_use(True)
        if not coordinator._is_in_use:
            coordinator._loop = None  # set again by any attempt to open it
        self._reopen()

    def stop(self) -> None:
        """Drop the running sagas instead of waiting for their steps, and close the coordinator."""
        coordinator = self._coordinator
        self.was_used = coordinator._loop is not None
        try:
            if coordinator.loop is not None:
                _run_on(coordinator.loop, self._drop_sagas())
            self.close()
        finally:
            coordinator._extensions.remove(self)

    def recover(self) -> None:
        """Complete prepared branches, which would keep their row locks once the log is gone."""
        has_lost_loop = self._coordinator._is_in_use and self._coordinator.loop is None
        for runtime in list_runtimes(self._coordinator) if has_lost_loop else ():
            runtime.current_engine = None  # its tasks ended with the loop, and cannot be awaited
        if self._has_crashed or has_lost_loop or any(engine.drivers for engine in self._engines):
            _run_in_new_loop(self._recover())

    def delete_enqueued(self) -> None:
        """Empty the saga outbox if the block has used it, or the next test would run its rows."""
        has_stored = count_stored_rows(self._coordinator) > self._stored_rows
        if has_stored and list_uncleaned_databases(self._coordinator):
            self.was_used = True
            _run_in_new_loop(self._delete_enqueued())

    def restore(self) -> None:
        """Return to the configured log, and to the state before the block."""
        self._coordinator.log_url = self.configured_url
        self._coordinator._substitutes = self._previous_substitutes
        self._allow_first_use(not self._was_blocking_closed)
        self._reopen()

    def resume(self, *, reopens: bool) -> None:
        """After `close`, let a synchronous call open the coordinator, or reopen it on its loop."""
        self._allow_first_use(not self._was_blocking_closed)
        if reopens and self._application_loop is not None:
            self._reopen()

    def _allow_first_use(self, is_allowed: bool) -> None:
        self._coordinator.blocking._closed = not is_allowed

    def _reopen(self) -> None:
        coordinator = self._coordinator
        loop = self._application_loop
        if not self._was_open or coordinator.loop is not None:
            return
        if loop is None:
            coordinator.blocking.open()
        elif not loop.is_closed():
            _run_on(loop, coordinator.open(sweep=self._runs_recovery))

    async def _drop_sagas(self) -> None:
        for runtime in list_runtimes(self._coordinator):
            runtime.abort(TransactionError("the test has ended, and its sagas were dropped"))

    async def _delete_enqueued(self) -> None:
        await self._coordinator.open(sweep=False, tolerate_unreachable=True)
        try:
            await delete_waiting_rows(self._coordinator)
        finally:
            await self._coordinator.close()

    async def _recover(self) -> None:
        await self._coordinator.open(sweep=False)
        try:
            problems = await settle(self._coordinator, RECOVERY_SECONDS)
        finally:
            await self._coordinator.close()
        if problems:
            raise AssertionError(f"the test left unfinished transactions: {'; '.join(problems)}")

    # `CoordinatorExtension`.

    async def opened(self) -> None:
        """Do nothing."""

    async def closing(self) -> None:
        """Keep the engine, to see afterwards whether it abandoned transactions."""
        if self._coordinator._engine is not None:
            self._engines.append(self._coordinator._engine)

    def died(self, error: BaseException) -> None:
        """Note the crash."""
        self._has_crashed = True


def _run_on(loop: asyncio.AbstractEventLoop, coroutine: Coroutine[Any, Any, None]) -> None:
    """Run a coroutine on a loop that runs in another thread, or that is paused between tests."""
    if loop is asyncio_compat.running_loop():
        coroutine.close()
        raise ConfigurationError(
            "the coordinator is still open on this event loop at the end of `with clean_log()`: "
            "close it inside the block, or use `async with`"
        )
    if loop.is_running():
        run_on_loop(loop, coroutine)
    else:
        loop.run_until_complete(coroutine)


def _run_in_new_loop(coroutine: Coroutine[Any, Any, None]) -> None:
    loop_thread = LoopThread("syncpoint-testing")
    try:
        loop_thread.run(coroutine)
    finally:
        loop_thread.stop()
