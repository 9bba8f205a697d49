"""SQLAlchemy sessions and connections in a transaction over MySQL and PostgreSQL.

Each body is written once, synchronously. On an asynchronous driver it runs through `run_sync`.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Callable
from contextlib import suppress
from datetime import datetime
from functools import partial
from pathlib import Path
from typing import Any
from unittest.mock import patch

import pytest
from sqlalchemy import FetchedValue, NullPool, create_engine, event, inspect, text
from sqlalchemy.exc import DBAPIError, IntegrityError
from sqlalchemy.ext.asyncio import AsyncSession, create_async_engine
from sqlalchemy.orm import (
    DeclarativeBase,
    Mapped,
    Session,
    mapped_column,
    scoped_session,
    sessionmaker,
)

from syncpoint import ConfigurationError, Coordinator, TransactionAborted, TransactionError
from syncpoint.coordinator.transaction.context import active_transaction
from syncpoint.mysql import MySQL
from syncpoint.testing import vote_no
from tests.support.deadlines import expire
from tests.support.marks import long_except
from tests.support.participants.mysql.clients import BLOCKING_DRIVERS, is_running
from tests.support.participants.mysql.migration import (
    BALANCE,
    DEPOSIT,
    MOVED,
    UNCHANGED,
    WITHDRAW,
    Migration,
)
from tests.support.servers.mysql import FLAVOR, MySQLDatabase
from tests.support.waiting import until

DRIVERS = (*BLOCKING_DRIVERS, "aiomysql", "asyncmy")
ENLISTED_SESSIONS = [f"session-{driver}" for driver in DRIVERS]
ENGINES = [f"engine-{driver}" for driver in (*BLOCKING_DRIVERS, "asyncmy")]
PARTICIPANT_SESSIONS = ["url-pymysql", "url-aiomysql", *ENGINES]
SESSIONS = [*ENLISTED_SESSIONS, *PARTICIPANT_SESSIONS]
CONNECTIONS = [f"connection-{driver}" for driver in DRIVERS]
DUPLICATE = text("INSERT INTO account VALUES ('alice', 1)")


def for_each(variants: list[str], *representatives: str) -> Any:
    return pytest.mark.parametrize("app", long_except(variants, *representatives), indirect=True)


every_variant = for_each(SESSIONS + CONNECTIONS, "session-asyncmy", "connection-pymysql")
every_session = for_each(SESSIONS, "session-pymysql", "url-aiomysql")
enlisted_sessions = for_each(ENLISTED_SESSIONS, "session-aiomysql")


class Base(DeclarativeBase):
    pass


class Account(Base):
    __tablename__ = "account"
    id: Mapped[str] = mapped_column(primary_key=True)
    balance: Mapped[int]


class Visit(Base):
    __tablename__ = "visit"
    __mapper_args__ = {"eager_defaults": False}  # noqa: RUF012
    id: Mapped[int] = mapped_column(primary_key=True)
    at: Mapped[datetime] = mapped_column(server_default=FetchedValue())


class App(Migration):
    """Runs bodies on an enlisted `session` or `connection`, or on the participant's `session()`.

    The engine has one connection, so a leaked or dirty one fails the next transaction.
    """

    def __init__(self, variant: str, mysql: MySQLDatabase, postgres: str, directory: Path) -> None:
        self.kind, driver = variant.split("-")
        self.is_async = driver not in BLOCKING_DRIVERS
        dialect = "mysql" if self.kind == "session" else FLAVOR
        url = f"{dialect}+{driver}://{mysql.url.partition('://')[2]}"
        create: Any = create_async_engine if self.is_async else create_engine
        self.engine = create(url, pool_size=1, max_overflow=0)
        super().__init__(mysql, postgres, directory, None if self.kind == "url" else self.engine)
        self.target: Any = None

    async def call(self, method: Callable[[], Any]) -> Any:
        return await (method() if self.is_async else asyncio.to_thread(method))

    async def outside(self, body: Callable[[Any], Any]) -> Any:
        """Run a body on the session or connection, outside a transaction."""
        if self.is_async:
            return await self.target.run_sync(body)
        return await asyncio.to_thread(body, self.target)

    async def run(self, body: Callable[[Any], Any], **options: Any) -> Any:
        """Deposit in PostgreSQL and run the body on MySQL, in one transaction."""
        transactional = self.coordinator.transactional(**options)
        if self.is_async:
            return await transactional(self._run_async)(body)
        return await asyncio.to_thread(transactional(self._run_blocking), body)

    async def _run_async(self, body: Callable[[Any], Any]) -> Any:
        await self.deposit()
        if self.target is None:
            assert await self.old.session() is await self.old.session()
            return await (await self.old.session()).run_sync(body)
        await self.old.enlist(self.target)
        await self.old.enlist(self.target)
        return await self.target.run_sync(body)

    def _run_blocking(self, body: Callable[[Any], Any]) -> Any:
        self.new.blocking.connection().execute(DEPOSIT)
        if self.target is None:
            assert self.old.blocking.session() is self.old.blocking.session()
            return body(self.old.blocking.session())
        self.old.blocking.enlist(self.target)
        self.old.blocking.enlist(self.target)
        return body(self.target)

    async def assert_aborted_and_reusable(self) -> None:
        self.assert_settled(UNCHANGED)
        await self.run(withdraw)
        self.assert_settled(MOVED)


@pytest.fixture
async def app(
    request: pytest.FixtureRequest, mysql_database: MySQLDatabase, database: str, tmp_path: Path
) -> AsyncIterator[App]:
    app = App(request.param, mysql_database, database, tmp_path)
    if app.kind == "session":
        app.target = (AsyncSession if app.is_async else Session)(app.engine)
    elif app.kind == "connection":
        app.target = await app.call(app.engine.connect)
    try:
        async with app.coordinator:
            yield app
        assert app.engine.pool.checkedout() == (app.kind == "connection")
    finally:
        if app.target is not None:
            await app.call(app.target.close)
        await app.call(app.engine.dispose)


def withdraw(target: Any) -> None:
    target.execute(text(WITHDRAW))


@for_each(
    SESSIONS + CONNECTIONS,
    "session-pymysql",
    "url-aiomysql",
    "engine-asyncmy",
    "connection-aiomysql",
)
async def test_exception_rolls_back_and_return_commits(app: App) -> None:
    def fail(target: Any) -> None:
        withdraw(target)
        raise KeyError("mine")

    with pytest.raises(KeyError, match="mine"):
        await app.run(fail)
    await app.assert_aborted_and_reusable()


@every_variant
async def test_statements_that_would_commit_are_refused(app: App) -> None:
    for statement in ("COMMIT", "CREATE TABLE other (id int)"):
        with pytest.raises(DBAPIError, match="XAER_RMFAIL"):
            await app.run(
                lambda target, sql=statement: (withdraw(target), target.execute(text(sql)))
            )
    await app.assert_aborted_and_reusable()


@every_variant
async def test_commit_method_is_refused(app: App) -> None:
    with pytest.raises(TransactionError, match=r"commit\(\).*remove the call"):
        await app.run(lambda target: (withdraw(target), target.commit()))
    await app.assert_aborted_and_reusable()


@for_each(SESSIONS + CONNECTIONS, "session-asyncmy", "url-pymysql", "connection-pymysql")
async def test_rollback_method_aborts_and_later_work_is_refused(app: App) -> None:
    def roll_back(target: Any) -> None:
        withdraw(target)
        target.rollback()
        with pytest.raises(TransactionError, match="rolled back"):
            withdraw(target)

    with pytest.raises(TransactionAborted, match="rolled back or closed"):
        await app.run(roll_back)
    await app.assert_aborted_and_reusable()


@every_variant
async def test_deadline_interrupts_lock_wait(app: App) -> None:
    transactions = []

    def wait_for_lock(target: Any) -> None:
        transactions.append(active_transaction())
        withdraw(target)

    with app.mysql.connect(autocommit=False) as holder:
        holder.cursor().execute(f"{BALANCE} FOR UPDATE")
        running = asyncio.create_task(app.run(wait_for_lock))
        await until(lambda: is_running(app.mysql, WITHDRAW))
        expire(*transactions)
        with pytest.raises(TransactionAborted, match="deadline"):
            await running
    await app.assert_aborted_and_reusable()


@every_variant
async def test_no_vote_of_other_participant_rolls_back(app: App) -> None:
    with pytest.raises(TransactionAborted, match="refused by the test"), vote_no(app.new):
        await app.run(withdraw)
    await app.assert_aborted_and_reusable()


@every_variant
async def test_swallowed_error_aborts_unless_savepoint_was_rolled_back(app: App) -> None:
    def swallow(target: Any) -> None:
        withdraw(target)
        with suppress(IntegrityError):
            target.execute(DUPLICATE)

    def recover(target: Any) -> None:
        withdraw(target)
        with suppress(IntegrityError), target.begin_nested():
            withdraw(target)
            target.execute(DUPLICATE)
        with target.begin_nested():
            target.execute(text("INSERT INTO entry (note) VALUES ('kept')"))

    with pytest.raises(TransactionAborted, match="failed with error 1062"):
        await app.run(swallow)
    app.assert_settled(UNCHANGED)
    await app.run(recover)
    app.assert_settled(MOVED)
    assert app.mysql.query("SELECT note FROM entry") == [("kept",)]


@every_session
async def test_pending_objects_and_listeners_join_the_commit(app: App) -> None:
    app.mysql.query("CREATE TABLE visit (id int PRIMARY KEY, at datetime DEFAULT now())")
    visit, seen = Visit(id=1), []

    def change(session: Session) -> Account:
        event.listen(session, "before_commit", lambda _: session.add(visit))
        event.listen(session, "after_commit", lambda _: seen.append(app.balances()))
        alice = session.get_one(Account, "alice")
        alice.balance = 70
        return alice

    alice = await app.run(change)
    assert seen == [MOVED]
    assert [(visit.id, visit.at)] == app.mysql.query("SELECT * FROM visit")
    assert alice.balance == 70
    if app.target is not None:
        await app.call(app.target.close)


@every_session
async def test_failed_flush_raises_its_own_error(app: App) -> None:
    duplicate = Account(id="bob", balance=1)
    with pytest.raises(IntegrityError, match="Duplicate"):
        await app.run(lambda session: (withdraw(session), session.add(duplicate)))
    assert inspect(duplicate).transient
    await app.assert_aborted_and_reusable()


@every_session
async def test_update_that_changes_nothing_matches_its_row(app: App) -> None:
    def repeat(session: Session) -> None:
        alice = session.get_one(Account, "alice")
        withdraw(session)
        alice.balance = 70

    await app.run(repeat)
    app.assert_settled(MOVED)


@every_session
async def test_closing_session_inside_function_aborts(app: App) -> None:
    with pytest.raises(TransactionAborted, match="rolled back or closed"):
        await app.run(lambda session: (session.add(Account(id="eve", balance=1)), session.close()))
    await app.assert_aborted_and_reusable()


@for_each(ENLISTED_SESSIONS + CONNECTIONS, "session-aiomysql", "connection-pymysql")
async def test_enlist_after_read_starts_from_current_rows(app: App) -> None:
    app.mysql.query("CREATE VIEW rich AS SELECT id FROM account WHERE balance > 50")

    def read(target: Any) -> None:
        target.execute(text("SET @tenant = 7"))
        with target.begin_nested():
            target.execute(text("SELECT id, 'FOR UPDATE', count(*) FROM rich GROUP BY id"))

    def change(target: Any) -> Any:
        withdraw(target)
        return target.execute(text("SELECT @tenant, count(*) FROM entry")).one()

    await app.outside(read)
    app.mysql.query("INSERT INTO entry (note) VALUES ('after the snapshot')")
    assert await app.run(change) == (7, 1)
    app.assert_settled(MOVED)


@for_each(ENLISTED_SESSIONS + CONNECTIONS, "session-asyncmy")
async def test_enlist_after_more_than_a_read_leaves_transaction_open(app: App) -> None:
    app.mysql.query(
        "CREATE FUNCTION audit() RETURNS int DETERMINISTIC "
        "BEGIN INSERT INTO entry (note) VALUES ('audited'); RETURN 1; END"
    )
    app.mysql.query("CREATE VIEW audited AS SELECT audit() AS one")
    app.mysql.query("CREATE VIEW outer_view AS SELECT one FROM audited")
    reasons = {
        WITHDRAW: "may have written, by UPDATE",
        f"{BALANCE} FOR UPDATE": "holds row locks",
        f"{BALANCE} /*! LOCK IN SHARE MODE */": "holds row locks",
        f"SAVEPOINT mine; {BALANCE}": "has a savepoint",
        "SELECT Audit ()": "function or view audit",
        "SELECT * FROM `outer_view`": "function or view audited",
        f"SET TRANSACTION ISOLATION LEVEL SERIALIZABLE; {BALANCE}": "changed its isolation",
        f"SET SESSION TRANSACTION ISOLATION LEVEL SERIALIZABLE; COMMIT; {BALANCE}": "SERIALIZABLE",
    }

    def run_all(target: Any, script: str) -> None:
        for sql in script.split("; "):
            target.commit() if sql == "COMMIT" else target.execute(text(sql))

    for script, reason in reasons.items():
        await app.outside(partial(run_all, script=script))
        with pytest.raises(ConfigurationError, match=reason):
            await app.run(withdraw)
        with pytest.raises(DBAPIError, match="in progress"):
            await app.outside(partial(run_all, script="SET TRANSACTION READ ONLY"))
        await app.call(app.target.rollback)
    assert app.mysql.query("SELECT * FROM entry") == []
    await app.assert_aborted_and_reusable()


@enlisted_sessions
async def test_session_reloads_objects_and_commits_alone_afterwards(app: App) -> None:
    alice = await app.run(lambda session: session.get_one(Account, "alice"))
    app.mysql.query(WITHDRAW)
    assert await app.run(lambda _: alice.balance) == 70
    await app.outside(lambda session: (withdraw(session), session.commit()))
    assert app.balances()[0] == 40


@for_each(PARTICIPANT_SESSIONS, "url-pymysql", "engine-asyncmy")
async def test_session_of_participant_is_unusable_afterwards(app: App) -> None:
    kept = await app.run(lambda session: session)
    with pytest.raises(Exception, match="permanently closed"):
        withdraw(kept)
    assert app.balances()[0] == 100


@for_each(["url-aiomysql"], "url-aiomysql")
async def test_session_shares_branch_with_connection(app: App) -> None:
    async with app.coordinator.transaction():
        await app.execute(WITHDRAW)
        assert await (await app.old.session()).scalar(text(BALANCE)) == 70


async def test_session_reflects_the_database_of_its_participant(
    mysql_database: MySQLDatabase, second_mysql_database: MySQLDatabase
) -> None:
    second_mysql_database.query("CREATE TABLE visit (id int)")
    both = [MySQL("east", mysql_database.url), MySQL("west", second_mysql_database.url)]

    def has_visit(session: Session) -> bool:
        return "visit" in inspect(session.connection()).get_table_names()

    async with Coordinator("memory:", cluster="shop", participants=both) as coordinator:
        async with coordinator.transaction():
            found = [await (await each.session()).run_sync(has_visit) for each in both]
        assert found == [False, True]


@for_each(["session-pymysql"], "session-pymysql")
async def test_enlist_takes_scoped_session_and_rejects_other_api(app: App) -> None:
    session = app.target
    async with app.coordinator.transaction():
        with pytest.raises(ConfigurationError, match=r"Session is synchronous.*blocking\.enlist"):
            await app.old.enlist(session)
    app.target = scoped_session(lambda: session, scopefunc=lambda: 1)
    await app.assert_aborted_and_reusable()


@enlisted_sessions
async def test_dead_pooled_connection_is_replaced_by_retry(app: App) -> None:
    session_id = await app.run(lambda session: session.scalar(text("SELECT connection_id()")))
    app.mysql.query(f"KILL {session_id}")
    await app.run(withdraw, attempts=2)
    app.assert_settled((70, 160))


@every_session
async def test_connection_lost_after_prepare_still_commits(app: App) -> None:
    prepare, seen, session_ids = app.old.prepare, [], []

    async def prepare_and_kill(xid: Any) -> Any:
        vote = await prepare(xid)
        app.mysql.query(f"KILL {session_ids[0]}")
        return vote

    def change(session: Session) -> None:
        session_ids.append(session.scalar(text("SELECT connection_id()")))
        event.listen(session, "after_commit", lambda _: seen.append("commit"), once=True)
        event.listen(session, "after_rollback", lambda _: seen.append("rollback"))
        withdraw(session)

    with patch.object(app.old, "prepare", prepare_and_kill):
        await app.run(change)
    app.assert_settled(MOVED)
    assert seen == ["commit"]
    await app.run(withdraw)
    app.assert_settled((40, 160))


@for_each(["engine-pymysql"], "engine-pymysql")
async def test_begin_block_works_around_function_and_is_refused_inside(app: App) -> None:
    @app.coordinator.transactional
    def enlisted(target: Any) -> None:
        app.old.blocking.enlist(target)
        withdraw(target)

    def in_block(begin: Any) -> None:
        with begin() as target:
            enlisted(target)

    for begin in (app.engine.begin, sessionmaker(app.engine).begin):
        with pytest.raises(TransactionError, match=r"commit\(\).*remove the call"):
            await asyncio.to_thread(app.coordinator.transactional(in_block), begin)
        await asyncio.to_thread(in_block, begin)
    app.assert_settled((40, 100))


@for_each(["engine-pymysql"], "engine-pymysql")
async def test_session_is_refused_another_database(app: App) -> None:
    other = create_engine("sqlite://", poolclass=NullPool)

    def stray(session: Session) -> None:
        withdraw(session)
        with suppress(TransactionError):
            session.execute(text("SELECT 1"), bind_arguments={"bind": other})

    with pytest.raises(TransactionAborted, match="one session for each participant"):
        await app.run(stray)
    await app.assert_aborted_and_reusable()
