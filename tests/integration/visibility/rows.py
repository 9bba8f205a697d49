"""Insert and find the rows of the table `entry`, in PostgreSQL or MySQL."""

from __future__ import annotations

from urllib.parse import urlsplit

import psycopg
import pymysql

from syncpoint.mysql import MySQL
from syncpoint.postgres import PostgreSQL

_SELECT = "SELECT note FROM entry"


def is_postgresql(url: str) -> bool:
    return url.startswith("postgres")


def build_participant(name: str, url: str) -> PostgreSQL | MySQL:
    return (PostgreSQL if is_postgresql(url) else MySQL)(name, url, pool_size=30)


async def insert(database: PostgreSQL | MySQL, note: str) -> None:
    """Insert a row in the current transaction."""
    async with (await database.connection()).cursor() as cursor:
        await cursor.execute("INSERT INTO entry (note) VALUES (%s)", (note,))


async def select_notes(database: PostgreSQL | MySQL) -> set[str]:
    """Return the notes that the current transaction sees."""
    async with (await database.connection()).cursor() as cursor:
        await cursor.execute(_SELECT)
        return {note for (note,) in await cursor.fetchall()}


def read_notes(url: str) -> set[str]:
    """Return the notes that a new connection sees. A server that is down has none."""
    try:
        with _connect(url) as connection, connection.cursor() as cursor:
            cursor.execute(_SELECT)
            return {note for (note,) in cursor}
    except psycopg.OperationalError, pymysql.OperationalError:
        return set()


def _connect(url: str) -> psycopg.Connection | pymysql.Connection:
    if is_postgresql(url):
        return psycopg.connect(url)
    parts = urlsplit(url)
    login = {"user": parts.username, "password": parts.password}
    return pymysql.connect(host=parts.hostname, port=parts.port, database=parts.path[1:], **login)
