"""A process starts while the main database is down, on any stack.

As without Syncpoint, work on the other database succeeds, a failed function stores nothing, and
all work succeeds some time after the database has returned.

As a program, this runs Django. Its arguments are the URLs of the main and the audit database,
and the driver.
"""

from __future__ import annotations

import asyncio
import socket
import sys
import threading
from collections.abc import Callable, Iterator
from contextlib import ExitStack, closing, contextmanager, suppress
from typing import Any
from unittest.mock import patch

import pytest

from syncpoint import ConfigurationError, Coordinator, TransactionAborted
from syncpoint.coordinator.engine import participants
from syncpoint.coordinator.runtime.loop_thread import LoopThread
from tests.integration.differential.comparison import Refused
from tests.integration.differential.databases import AUDIT, Database
from tests.support.proxy import Proxy
from tests.support.waiting import until

INSERT = "INSERT INTO item (name) VALUES ('pin')"


class Outage:
    """Makes a database unreachable, and lets a participant rejoin in stages."""

    def __init__(self, main: Database, stack: ExitStack) -> None:
        self._port = main.address.port
        self._proxy = Proxy(self._port)
        thread = LoopThread("proxy")
        stack.callback(thread.stop)
        thread.run(self._proxy.__aenter__())
        stack.callback(lambda: thread.run(self._proxy.__aexit__(None, None, None)))
        stack.enter_context(patch.object(participants, "REOPEN_INTERVAL_SECONDS", 0.01))
        self.database = stack.enter_context(closing(Database(self._proxy.url(main.url))))
        """The database by way of the proxy."""
        self._may_open = threading.Event()
        self._has_opened = threading.Event()
        self._may_register = threading.Event()

    def begin(self, participant: Any) -> None:
        with socket.create_server(("127.0.0.1", 0)) as stopped:
            self._proxy.lead_to(stopped.getsockname()[1], cut=False)
        real_open = participant.open

        async def open_first(binding: Any) -> str:
            participant.open = open_again
            return await real_open(binding)

        async def open_again(binding: Any) -> str:
            await until(self._may_open.is_set)
            identity = await real_open(binding)
            self._has_opened.set()
            await until(self._may_register.is_set)
            return identity

        participant.open = open_first

    def stages(self, coordinator: Coordinator, wait: Callable[[Any], Any]) -> Iterator[str]:
        """Yield in each state before the participant has rejoined, and end once it has."""
        yield "down"
        self._proxy.lead_to(self._port, cut=False)
        yield "reachable"
        self._may_open.set()
        wait(until(self._has_opened.is_set))
        yield "open but not registered"
        self._may_register.set()
        wait(until(lambda: not coordinator.unreachable))


def check_outage(
    stages: Iterator[str],
    call: Callable[[Callable[[], object]], object],
    writers: list[Callable[[], object]],
    main: Database,
    audit: Database,
    *,
    is_first_use: bool = True,
) -> None:
    """Check each stage. `call` writes an audit row and runs its argument, in one transaction."""
    for stage in stages:
        main.reset()
        audit.reset()
        call(lambda: None)
        for write in writers:
            for body in (write, _catching_abort()(write)) if is_first_use else (write,):
                with pytest.raises(TransactionAborted, match="is not open yet") as raised:
                    call(body)
                assert raised.value.retryable, stage
                assert isinstance(raised.value, ConfigurationError)
        assert (main.changes(), audit.count("audit")) == ("", 1), stage
    for write in writers:
        main.reset()
        audit.reset()
        with pytest.raises(Refused):
            call(_failing_afterwards()(write))
        assert main.changes() == ""
        call(write)
        assert (main.changes(), audit.count("audit")) == ("pin=7", 1)
    assert main.prepared() == audit.prepared() == []


@contextmanager
def _catching_abort() -> Iterator[None]:
    with suppress(TransactionAborted):
        yield


@contextmanager
def _failing_afterwards() -> Iterator[None]:
    yield
    raise Refused


def check_django(main: Database, audit: Database, driver: str, stack: ExitStack) -> None:
    from django.db import connection, connections

    from syncpoint.django import participant
    from tests.integration.differential.django_run import configure

    if driver == "psycopg2":  # Django prefers psycopg, which Syncpoint itself needs
        with pytest.MonkeyPatch.context() as hidden:
            hidden.setitem(sys.modules, "psycopg", None)
            from django.db.backends.postgresql import base
        assert base.Database.__name__ == driver
    outage = Outage(main, stack)
    configure(outage.database, audit, has_libraries=False)
    both = [participant(), participant("audit")]
    coordinator = Coordinator("memory:", cluster="shop", participants=both)
    stack.callback(connections.close_all)
    stack.callback(coordinator.blocking.close)
    connection.ensure_connection()  # it outlasts the outage
    outage.begin(both[0])

    @coordinator.transactional(timeout=60)
    def call(body: Callable[[], object]) -> None:
        for each in connections.all():  # a health check does not need the participant
            assert driver == "psycopg2" or each.connection is None or each.is_usable()
        connections["audit"].cursor().execute(AUDIT)
        body()

    def write_through_driver() -> None:
        if connection.connection is None:
            connection.ensure_connection()
        connection.connection.cursor().execute(INSERT)

    def retry_through_driver() -> None:
        if connection.connection is None:
            connection.ensure_connection()
        cursor = connection.connection.cursor()
        try:
            cursor.execute(INSERT)
        except TransactionAborted:
            cursor.execute(INSERT)

    writers = [
        write_through_driver,
        retry_through_driver,
        lambda: connection.cursor().execute(INSERT),
    ]
    check_outage(outage.stages(coordinator, asyncio.run), call, writers, main, audit)


if __name__ == "__main__":
    with ExitStack() as cleanup:
        first, second = (cleanup.enter_context(closing(Database(url))) for url in sys.argv[1:3])
        check_django(first, second, sys.argv[3], cleanup)
