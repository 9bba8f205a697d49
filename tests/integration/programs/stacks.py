"""Create the participants of a stack, and the names with which programs use its ORM."""

from __future__ import annotations

from contextlib import contextmanager
from functools import partial
from urllib.parse import urlsplit

import django
import psycopg
import pymysql
import sqlalchemy
from django.conf import settings
from django.db import connections, models, transaction
from sqlalchemy import orm
from sqlalchemy.ext.asyncio import AsyncSession, create_async_engine

from syncpoint.django import participant
from syncpoint.mysql import MySQL
from syncpoint.postgres import PostgreSQL

from .configuration import STOCK_DB
from .printer import django_alias

POOL_SIZE = 20
MYSQL_DRIVERS = {
    "sqlalchemy-psycopg": "aiomysql",
    "sqlalchemy-asyncpg": "asyncmy",
    "sqlalchemy-psycopg2": "pymysql",
    "sqlalchemy-psycopg-sync": "pymysql",
}
COLUMNS = {"item": "tag", "account": "note"}


def set_up_stack(configuration, urls):
    """Return the names for programs, which include each participant, and the engines."""
    if configuration.is_django:
        return _set_up_django(configuration, urls), []
    is_sync = configuration.is_sync
    split = SplitSession if is_sync else partial(AsyncSession, sync_session_class=SplitSession)
    names = {
        "Session": orm.Session if is_sync else AsyncSession,
        "SplitSession": split,
        "connect": (psycopg.Connection if is_sync else psycopg.AsyncConnection).connect,
        "BINDS": {},
        "text": sqlalchemy.text,
        "listen": listen,
    }
    engines = []
    for db in configuration.all_databases:
        item, account = _define_mapped_classes(db)
        names |= {item.__name__: item, account.__name__: account}
        names[f"ON_{db.upper()}"] = {"mapper": item}
        source = names[f"URL_{db.upper()}"] = urls[db]
        if configuration.has_engine:
            source = names[f"engine_{db}"] = _create_engine(configuration, db, urls[db])
            if db != STOCK_DB:
                names["BINDS"] |= {item: source, account: source}
            engines.append(source)
        kind = MySQL if configuration.is_mysql(db) else PostgreSQL
        names[db] = kind(db, source, auto_enlist=configuration.auto_enlist)
    if configuration.has_engine:
        names["second_engine_a"] = _create_engine(configuration, "a", urls["a"])
        engines.append(names["second_engine_a"])
    return names, engines


class SplitSession(orm.Session):
    """The routing session of SQLAlchemy's manual, with its engines in `info`."""

    def get_bind(self, mapper=None, *, clause=None, **_):
        is_write = self._flushing or isinstance(clause, sqlalchemy.Update | sqlalchemy.Delete)
        engine = self.info["writer" if is_write else "reader"]
        return getattr(engine, "sync_engine", engine)


@contextmanager
def receiving_saves(receiver):
    models.signals.post_save.connect(receiver)
    try:
        yield
    finally:
        models.signals.post_save.disconnect(receiver)


def listen(session, event, function):
    """Call a function at an event of a session's outermost transaction."""

    def on_event(sync_session):
        if not sync_session.in_nested_transaction():
            function()

    sqlalchemy.event.listen(getattr(session, "sync_session", session), event, on_event)


def _create_engine(configuration, db, url):
    stack = configuration.stack
    driver = MYSQL_DRIVERS[stack] if configuration.is_mysql(db) else stack.split("-")[1]
    create = sqlalchemy.create_engine if configuration.is_sync else create_async_engine
    return create(url.replace("://", f"+{driver}://", 1), pool_size=POOL_SIZE, pool_use_lifo=True)


def _define_mapped_classes(db):
    base = orm.declarative_base()
    for table, column in COLUMNS.items():
        attributes = {
            "__tablename__": table,
            "id": sqlalchemy.Column(sqlalchemy.Integer, primary_key=True),
            column: sqlalchemy.Column(sqlalchemy.Text),
        }
        yield type(f"{table.title()}{db.upper()}", (base,), attributes)


def _set_up_django(configuration, urls):
    """Configure Django, which is possible only once in a process."""
    pymysql.install_as_MySQLdb()
    aliases = {}
    for db in configuration.all_databases:
        parts = urlsplit(urls[db])
        aliases[django_alias(db)] = {
            "ENGINE": f"django.db.backends.{parts.scheme}",
            "NAME": parts.path[1:],
            "USER": parts.username,
            "PASSWORD": parts.password,
            "HOST": parts.hostname,
            "PORT": parts.port,
            "CONN_MAX_AGE": None,
        }
    settings.configure(DATABASES=aliases)
    django.setup()
    names = {db: participant(django_alias(db), name=db) for db in configuration.all_databases}
    names |= {
        "connections": connections,
        "atomic": transaction.atomic,
        "on_commit": transaction.on_commit,
        "receiving_saves": receiving_saves,
    }
    for table, column in COLUMNS.items():
        attributes = {
            "__module__": __name__,
            "Meta": type("Meta", (), {"app_label": "shop", "db_table": table}),
            "id": models.AutoField(primary_key=True),
            column: models.TextField(),
        }
        model = type(table.title(), (models.Model,), attributes)
        names |= {f"{table.title()}{db.upper()}": model for db in configuration.all_databases}
    return names
