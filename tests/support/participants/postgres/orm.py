"""Mapped classes for tests of sessions, and their tables."""

from __future__ import annotations

from typing import Any

import psycopg
from sqlalchemy import ForeignKey
from sqlalchemy.dialects.postgresql import JSONB
from sqlalchemy.orm import DeclarativeBase, Mapped, mapped_column, relationship

from tests.support.participants.postgres.bank import TwoDatabases
from tests.support.servers.postgres import gids, query

TABLES = """
DROP TABLE IF EXISTS book, author;
CREATE TABLE author (id serial PRIMARY KEY, name text NOT NULL UNIQUE);
CREATE TABLE book (
    id serial PRIMARY KEY,
    title text NOT NULL UNIQUE DEFERRABLE INITIALLY DEFERRED,
    facts jsonb,
    author_id int NOT NULL REFERENCES author
);
"""
AUTHORS = "SELECT name FROM author ORDER BY name"
BOOKS = "SELECT title FROM book ORDER BY title"


class Base(DeclarativeBase):
    pass


class Author(Base):
    __tablename__ = "author"
    id: Mapped[int] = mapped_column(primary_key=True)
    name: Mapped[str]
    books: Mapped[list[Book]] = relationship(back_populates="author")


class Book(Base):
    __tablename__ = "book"
    id: Mapped[int] = mapped_column(primary_key=True)
    title: Mapped[str]
    facts: Mapped[Any] = mapped_column(JSONB, default=None)
    author_id: Mapped[int] = mapped_column(ForeignKey("author.id"))
    author: Mapped[Author] = relationship(back_populates="books")


def create_tables(url: str) -> None:
    """Create the tables, replacing existing ones."""
    with psycopg.connect(url, autocommit=True) as connection:
        connection.execute(TABLES)


def names(url: str) -> list[str]:
    """Return the committed authors' names."""
    return [str(row[0]) for row in query(url, AUTHORS)]


def titles(url: str) -> list[str]:
    """Return the committed books' titles."""
    return [str(row[0]) for row in query(url, BOOKS)]


def count_checked_out(engine):
    """Count the connections in use of an engine's pool, and of the participants' copies."""
    # Processes on earlier releases also import this file, but lack that module.
    from syncpoint.participants.orm.sqlalchemy.participant_pool import _open_pools

    copies = [each._pool for each in _open_pools if each.engine.pool is engine.pool]
    return sum(pool.checkedout() for pool in (engine.pool, *copies))


def sqlalchemy_url(url: str, driver: str = "psycopg") -> str:
    """Convert a database URL to SQLAlchemy's form."""
    return url.replace("postgresql://", f"postgresql+{driver}://", 1)


class Shop(TwoDatabases):
    """A coordinator over two databases with the tables; not open yet."""

    def __init__(self, first: str, second: str) -> None:
        super().__init__((first, second), cluster="shop")
        for url in self.urls:
            create_tables(url)

    @property
    def names(self) -> list[list[str]]:
        """The committed authors in each database."""
        return [names(url) for url in self.urls]

    def assert_nothing_is_left(self) -> None:
        assert self.names == [[], []]
        assert [gids(url) for url in self.urls] == [[], []]
