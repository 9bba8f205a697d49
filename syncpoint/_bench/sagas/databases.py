"""Create additional databases on a benchmark server."""

from __future__ import annotations

from urllib.parse import urlsplit

import psycopg
from psycopg import sql


def create_database(url: str, name: str) -> str:
    """Drop and create the database `name` on the server of `url`, and return its URL."""
    identifier = sql.Identifier(name)
    with psycopg.connect(url, autocommit=True) as connection:
        drop = sql.SQL("DROP DATABASE IF EXISTS {} WITH (FORCE)")
        connection.execute(drop.format(identifier))
        connection.execute(sql.SQL("CREATE DATABASE {}").format(identifier))
    return urlsplit(url)._replace(path=f"/{name}").geturl()
