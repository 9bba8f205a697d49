"""Only the work that needs a database fails if that database is down when a process starts."""

from __future__ import annotations

import asyncio
import subprocess
import sys
from collections.abc import Callable
from contextlib import ExitStack, closing, suppress
from functools import partial
from typing import Any

import pytest
from sqlalchemy import create_engine, util
from sqlalchemy.ext.asyncio import create_async_engine
from sqlalchemy.orm import DeclarativeBase, Mapped, Session, mapped_column

from syncpoint import ConfigurationError, Coordinator, TransactionError
from syncpoint.mysql import MySQL
from syncpoint.postgres import PostgreSQL
from tests.integration.differential.comparison import KINDS, Setup
from tests.integration.differential.databases import AUDIT, Database
from tests.integration.differential.engine_run import (
    BLOCKING,
    ENGINES,
    ENLIST,
    ENLIST_DRIVER,
    SESSIONS,
    SETUPS,
    STRICT,
    URL_CONNECTION,
    URL_ENLIST,
    EngineRun,
    execute,
    wait,
)
from tests.integration.differential.startup_outage import INSERT, Outage, check_outage
from tests.support.marks import long
from tests.support.tools import ROOT

SAMPLE = {
    *((driver, STRICT) for driver in ("psycopg", "asyncpg", "pymysql", "aiomysql")),
    *(("psycopg2", STRICT), ("psycopg_async", URL_CONNECTION), ("pymysql", ENLIST_DRIVER)),
}
ADAPTERS = {"postgresql": PostgreSQL, "mysql": MySQL}


class Base(DeclarativeBase):
    pass


class Item(Base):
    __tablename__ = "item"

    id: Mapped[int] = mapped_column(primary_key=True)
    name: Mapped[str]


def list_writers(run: EngineRun, participant: Any) -> list[Callable[[], object]]:
    """Return the functions that insert a row in the run's way of joining."""
    way = run.setup.way

    def add_object() -> None:
        with Session(run.engine) as session:
            session.add(Item(name="pin"))
            session.commit()

    def use_engine() -> None:
        with run.engine.begin() as connection:
            execute(connection, INSERT)

    def use_raw_connection() -> None:
        with closing(run.engine.raw_connection()) as connection:
            connection.cursor().execute(INSERT)
            connection.commit()

    def enlist() -> None:
        target = run.driver_connection() if way == ENLIST_DRIVER else run.session()
        wait(participant.enlist(run.proxies[target]))
        execute(target, INSERT)

    def ask_participant() -> None:
        target = wait(participant.session() if way in SESSIONS else participant.connection())
        execute(getattr(target, "sync_session", target), INSERT)

    if way == STRICT:
        return [add_object, use_engine, use_raw_connection]
    return [enlist if way in (ENLIST, URL_ENLIST, ENLIST_DRIVER) else ask_participant]


def check_driver_errors(
    call: Callable[..., object], writers: list[Callable[[], object]], audit: Database
) -> None:
    """Under `tolerate_unreachable`, an engine fails to connect as it does outside a transaction."""

    def handle(write: Callable[[], object], expected: type[Exception]) -> None:
        with pytest.raises(expected):
            write()

    for write in writers:
        audit.reset()
        with pytest.raises(Exception, match=r"(?i)connect") as plain:
            write()
        # asyncpg reports a closed socket and a reset one with different subclasses.
        expected = OSError if isinstance(plain.value, OSError) else plain.type
        with pytest.raises(expected):
            call(write)
        assert audit.count("audit") == 0
        call(partial(handle, write, expected))
        assert audit.count("audit") == 1


def check_setup(setup: Setup, main: Database, audit: Database) -> None:
    run = EngineRun({}, setup, main, audit, is_plain=False)
    run.is_async = setup.driver not in BLOCKING
    run.proxies = {}
    with ExitStack() as stack, ExitStack() as run.cleanup:
        outage = Outage(main, stack)
        url = outage.database.address.set(drivername=f"{main.kind}+{setup.driver}")
        run.given = (create_async_engine if run.is_async else create_engine)(url)
        run.engine = getattr(run.given, "sync_engine", run.given)
        stack.callback(run.engine.dispose)
        source = run.given if setup.way in ENGINES else outage.database.url
        mode = STRICT if setup.way == STRICT else False
        both = [
            ADAPTERS[main.kind]("main", source, auto_enlist=mode),
            PostgreSQL("audit", audit.url),
        ]
        coordinator = Coordinator("memory:", cluster="shop", participants=both)
        outage.begin(both[0])
        if run.is_async:
            wait(coordinator.open(tolerate_unreachable=True))
            stack.callback(lambda: wait(coordinator.close()))
        else:
            both = [each.blocking for each in both]
            stack.callback(coordinator.blocking.close)

        def work(body: Callable[[], object]) -> None:
            execute(wait(both[1].connection()), AUDIT)
            if setup.way == STRICT:  # a session needs a database only for a statement
                with Session(binds={Item: run.engine}) as unused:
                    unused.begin()
                    unused.commit()
            body()

        async def work_async(body: Callable[[], object]) -> None:
            await util.greenlet_spawn(work, body)

        function = coordinator.transactional(timeout=60)(work_async if run.is_async else work)
        stages = outage.stages(coordinator, wait if run.is_async else asyncio.run)
        writers = list_writers(run, both[0])
        if run.is_async and setup.way == STRICT:
            assert next(stages) == "down"
            check_driver_errors(lambda body: wait(function(body)), writers, audit)
        check_outage(
            stages,
            lambda body: wait(function(body)),
            writers,
            main,
            audit,
            is_first_use=not run.is_async,
        )
        run.cleanup.close()
        assert run.leaks() == []


@pytest.mark.parametrize(
    "setup",
    [
        (pytest.param if setup[:2] in SAMPLE else long)(setup, id=f"{KINDS[setup.driver]}-{setup}")
        for setup in SETUPS
        if setup.layout == "two"
    ],
)
def test_startup_outage_fails_only_work_on_that_database(databases, setup: Setup) -> None:
    both = databases(setup.kind)
    if setup.driver in BLOCKING:
        check_setup(setup, *both)
    else:
        asyncio.run(util.greenlet_spawn(check_setup, setup, *both))


@pytest.mark.parametrize("driver", ["psycopg", "psycopg2", pytest.param("pymysql", id="mysql")])
def test_startup_outage_fails_only_work_on_that_django_alias(databases, driver: str) -> None:
    urls = [database.url for database in databases(KINDS[driver])]
    done = subprocess.run(
        [sys.executable, "-m", "tests.integration.differential.startup_outage", *urls, driver],
        cwd=ROOT, capture_output=True, text=True, timeout=280, check=False,
    )  # fmt: skip
    assert done.returncode == 0, done.stdout + done.stderr


@pytest.mark.parametrize("part", ["username", "database"])
@pytest.mark.parametrize("kind", ADAPTERS)
def test_first_use_reports_a_rejected_login(databases, kind: str, part: str) -> None:
    url = databases(kind)[0].address.set(**{part: "misspelled"})
    participant = ADAPTERS[kind]("main", url.render_as_string(hide_password=False))
    coordinator = Coordinator("memory:", cluster="shop", participants=[participant])
    with closing(coordinator.blocking), pytest.raises(ConfigurationError, match="is refused by"):
        coordinator.transactional(lambda: None)()


@pytest.mark.parametrize("driver", ["psycopg", pytest.param("pymysql", id="mysql")])
def test_engine_does_not_commit_alone_after_the_coordinator_closed(databases, driver: str) -> None:
    setup = Setup(driver, STRICT, "one")
    run = EngineRun({}, setup, *databases(setup.kind), is_plain=False)
    run.main.reset()
    # The end of the block finds the event loop closed.
    with run.opened(), suppress(RuntimeError), run.coordinator.blocking.transaction():
        run.coordinator.blocking.close()  # as another thread does at shutdown
        with pytest.raises(ConfigurationError, match="not open"), run.engine.begin() as connection:
            execute(connection, INSERT)
    assert run.main.changes() == ""


@pytest.mark.parametrize("source", ["engine", "url"])
@pytest.mark.parametrize("driver", ["psycopg", pytest.param("pymysql", id="mysql")])
def test_unenlisted_write_is_refused_before_a_rejoin(databases, driver: str, source: str) -> None:
    main, audit = databases(KINDS[driver])
    main.reset()
    with ExitStack() as stack:
        outage = Outage(main, stack)
        engine = create_engine(outage.database.address.set(drivername=f"{main.kind}+{driver}"))
        unrelated = create_engine(audit.address.set(drivername="postgresql+psycopg"))
        stack.callback(engine.dispose)
        stack.callback(unrelated.dispose)
        engine.connect().close()  # it outlasts the outage
        given = engine if source == "engine" else outage.database.url
        participant = ADAPTERS[main.kind]("main", given)
        coordinator = Coordinator("memory:", cluster="shop", participants=[participant])
        stack.callback(coordinator.blocking.close)
        outage.begin(participant)

        @coordinator.transactional(timeout=60)
        def run(target: Any, statement: str) -> None:
            with target.begin() as connection:
                execute(connection, statement)

        for _ in outage.stages(coordinator, asyncio.run):
            run(unrelated, AUDIT)
            run(engine, "SELECT name FROM item")
            with pytest.raises(TransactionError, match="writes to main outside the transaction"):
                run(engine, INSERT)
    assert main.changes() == ""
