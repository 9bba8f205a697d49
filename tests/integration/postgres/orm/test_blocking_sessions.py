"""SQLAlchemy's Session in a global transaction of a synchronous function, in a thread."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterator

import pytest
from sqlalchemy import Engine, NullPool, create_engine, event, select, text
from sqlalchemy.engine.default import DefaultDialect
from sqlalchemy.exc import IntegrityError
from sqlalchemy.ext.asyncio import create_async_engine
from sqlalchemy.orm import Session
from sqlalchemy.orm.exc import DetachedInstanceError

from syncpoint import Coordinator
from syncpoint.coordinator.errors import ConfigurationError, TransactionAborted, TransactionError
from syncpoint.postgres import PostgreSQL
from tests.support.participants.postgres.orm import (
    Author,
    Book,
    Shop,
    create_tables,
    sqlalchemy_url,
    titles,
)
from tests.support.servers.postgres import query


@pytest.fixture
def shop(database: str, second_database: str) -> Iterator[Shop]:
    shop = Shop(database, second_database)
    try:
        yield shop
    finally:
        shop.coordinator.blocking.close()


def test_two_databases_commit_together_and_objects_stay_usable(shop: Shop) -> None:
    with shop.coordinator.blocking.transaction():
        with shop.accounts.blocking.session() as session:
            assert isinstance(session, Session)
            author = Author(name="ursula", books=[Book(title="one"), Book(title="two")])
            session.add(author)
        assert shop.accounts.blocking.session() is session
        shop.ledger.blocking.session().add(Author(name="ursula"))
    assert shop.names == [["ursula"], ["ursula"]]
    assert titles(shop.urls[0]) == ["one", "two"]
    assert author.id == 1 and [book.title for book in author.books] == ["one", "two"]


def test_session_and_connection_share_branch(shop: Shop) -> None:
    with shop.coordinator.blocking.transaction():
        session = shop.accounts.blocking.session()
        connection = shop.accounts.blocking.connection()
        connection.execute("INSERT INTO author (name) VALUES ('by hand')")
        session.scalars(select(Author)).one().name = "by both"
        session.flush()
        assert connection.execute("SELECT name FROM author").fetchall() == [("by both",)]
        assert session.connection().connection.driver_connection is connection
    assert shop.names[0] == ["by both"]


def test_autocommit_is_refused_and_another_level_can_follow(shop: Shop) -> None:
    with shop.coordinator.blocking.transaction():
        session = shop.accounts.blocking.session()
        with pytest.raises(TransactionError, match="AUTOCOMMIT"):
            session.connection(execution_options={"isolation_level": "AUTOCOMMIT"})
        session.connection(execution_options={"isolation_level": "SERIALIZABLE"})
        assert session.scalar(text("SHOW transaction_isolation")) == "serializable"
        session.add(Author(name="ursula"))
    assert shop.names[0] == ["ursula"]


FORBIDDEN_METHODS: dict[str, Callable[[Session], object]] = {
    "commit()": lambda session: session.commit(),
    "rollback()": lambda session: session.rollback(),
    "reset()": lambda session: session.reset(),
    "invalidate()": lambda session: session.invalidate(),
    "begin()": lambda session: session.begin(),
    "connection commit()": lambda session: session.connection().commit(),
    "connection rollback()": lambda session: session.connection().rollback(),
}


def test_forbidden_methods_raise_and_keep_changes(shop: Shop) -> None:
    with shop.coordinator.blocking.transaction():
        session = shop.accounts.blocking.session()
        session.add(Author(name="flushed"))
        session.flush()
        session.add(Author(name="pending"))
        for method, call in FORBIDDEN_METHODS.items():
            with pytest.raises(TransactionError) as raised:
                call(session)
            assert method.removeprefix("connection ") in str(raised.value)
        with session.connection():  # closes nothing
            session.close()  # deferred
    assert shop.names[0] == ["flushed", "pending"]


def test_flush_error_propagates_or_votes_no(shop: Shop) -> None:
    query(shop.urls[0], "INSERT INTO author (name) VALUES ('ursula')")
    with (
        pytest.raises(IntegrityError, match="author_name_key"),
        shop.coordinator.blocking.transaction(),
    ):
        shop.ledger.blocking.session().add(Author(name="ursula"))
        shop.accounts.blocking.session().add(Author(name="ursula"))
    with (
        pytest.raises(TransactionAborted, match="UniqueViolation"),
        shop.coordinator.blocking.transaction(),
    ):
        shop.ledger.blocking.session().add(Author(name="ursula"))
        session = shop.accounts.blocking.session()
        session.add(Author(name="ursula"))
        with pytest.raises(IntegrityError):
            session.flush()
    with (
        pytest.raises(TransactionAborted, match="book_title_key"),
        shop.coordinator.blocking.transaction(),
    ):
        books = [Book(title="one"), Book(title="one")]
        shop.accounts.blocking.session().add(Author(name="octavia", books=books))
        shop.ledger.blocking.session().add(Author(name="octavia"))
    assert shop.names == [["ursula"], []]


def test_session_events_see_outcome_and_session_expires(shop: Shop) -> None:
    events: list[tuple[str, list[list[str]]]] = []

    def work() -> tuple[Session, Author]:
        session = shop.accounts.blocking.session()
        for name in ("after_commit", "after_rollback"):
            event.listen(session, name, lambda _, name=name: events.append((name, shop.names)))
        author = Author(name="ursula")
        session.add(author)
        session.flush()
        return session, author

    with pytest.raises(RuntimeError), shop.coordinator.blocking.transaction():
        stored = work()[1]
        raise RuntimeError
    shop.assert_nothing_is_left()
    assert stored.name == "ursula"  # as after a rollback: transient again
    with shop.coordinator.blocking.transaction():
        session, author = work()
    assert events == [("after_rollback", [[], []]), ("after_commit", [["ursula"], []])]
    with pytest.raises(DetachedInstanceError):
        _ = author.books
    for use in (lambda: session.execute(text("SELECT 1")), session.commit, session.begin_nested):
        with pytest.raises(TransactionError, match="over"):
            use()
    session.close()


@pytest.mark.parametrize("kind", ["sync", "async"])
def test_session_uses_engine_json_functions_isolation_and_options(database: str, kind: str) -> None:
    """Sync sessions take these from an AsyncEngine too, but not its dialect or events."""
    create_tables(database)
    create = create_engine if kind == "sync" else create_async_engine
    engine = create(
        sqlalchemy_url(database),
        isolation_level="REPEATABLE READ",
        json_serializer=lambda value: '{"serialised": true}',
        json_deserializer=lambda value: ("deserialised", value),
        execution_options={"from": "the engine"},
    )
    accounts = PostgreSQL("accounts", engine)
    coordinator = Coordinator("memory:", cluster="shop", participants=[accounts])
    try:
        with coordinator.blocking.transaction():
            session = accounts.blocking.session()
            session.add(Author(name="ursula", books=[Book(title="one", facts={"pages": 1})]))
            session.flush()
            session.expire_all()
            stored = session.scalars(select(Book.facts)).one()
            assert stored == ("deserialised", b'{"serialised": true}')
            level = session.scalar(text("SELECT current_setting('transaction_isolation')"))
            assert level == "repeatable read"
            assert session.connection().get_execution_options()["from"] == "the engine"
    finally:
        coordinator.blocking.close()
        engine.dispose() if isinstance(engine, Engine) else asyncio.run(engine.dispose())
    assert query(database, "SELECT facts FROM book") == [({"serialised": True},)]


def test_unsupported_engines_are_rejected(database: str) -> None:
    url = sqlalchemy_url(database)
    for engine in (
        create_engine(url),
        create_engine(url, poolclass=NullPool),
        create_async_engine(url),
        create_engine(url).execution_options(isolation_level="SERIALIZABLE"),
    ):
        PostgreSQL("accounts", engine)
    for engine, problem in (
        (create_engine("sqlite://"), r"sqlite\+pysqlite.*postgresql\+psycopg://"),
        (_engine_with_driver("pg8000"), r"postgresql\+pg8000"),
        (create_engine(url, isolation_level="AUTOCOMMIT"), "AUTOCOMMIT"),
        (create_engine(url).execution_options(isolation_level="AUTOCOMMIT"), "AUTOCOMMIT"),
        (create_async_engine(url).sync_engine, "AsyncEngine itself"),
    ):
        with pytest.raises(ConfigurationError, match=problem):
            PostgreSQL("accounts", engine)
    with pytest.raises(ConfigurationError, match="auto_enlist needs an engine"):
        PostgreSQL("accounts", url, auto_enlist="strict")


def _engine_with_driver(driver: str) -> Engine:
    """An engine as a driver that is not installed here would have made it."""
    engine = create_engine("postgresql+psycopg://")
    dialect = DefaultDialect()
    dialect.name, dialect.driver = "postgresql", driver
    engine.dialect = dialect
    return engine
