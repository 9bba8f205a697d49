"""A service that commits a transaction for each line of input, and configures its own Django.

Its arguments are the way in which it gets its password, the database's URL and the log's URL.
"""

from __future__ import annotations

import asyncio
import os
import sys
from pathlib import Path
from typing import Any

import pymysql
from sqlalchemy import create_engine, make_url, text
from sqlalchemy.ext.asyncio import create_async_engine

from syncpoint import Coordinator
from syncpoint.mysql import MySQL
from syncpoint.participants.memory import Memory
from syncpoint.postgres import PostgreSQL
from tests.integration.howto import page

WAY, ADDRESS, LOG = sys.argv[1:]
URL = make_url(ADDRESS)
IS_POSTGRESQL = URL.get_backend_name() == "postgresql"
IS_ASYNC = "async" in URL.drivername
INSERT = "INSERT INTO rotation VALUES (1)"


def create_django_participant() -> Any:
    import django
    from django.conf import settings

    from syncpoint.django import participant

    alias: dict[str, Any] = {"HOST": URL.host, "PORT": URL.port, "USER": URL.username}
    alias |= {"ENGINE": f"django.db.backends.{URL.drivername}", "NAME": URL.database}
    if not IS_POSTGRESQL:
        pymysql.install_as_MySQLdb()
        alias["OPTIONS"] = {"read_default_file": os.environ["OPTION_FILE"]}
    settings.configure(DATABASES={"default": alias})
    django.setup()
    return participant()


def create_participant() -> Any:
    if WAY == "django":
        return create_django_participant()
    if WAY == "url":
        return PostgreSQL("stock", ADDRESS)
    read_password = Path(os.environ["PASSWORD_FILE"]).read_text
    arguments = {"password": read_password} if WAY == "function" else {}
    engine = (create_async_engine if IS_ASYNC else create_engine)(URL, connect_args=arguments)
    if WAY == "listener":
        [listener] = page.blocks((page.DOCS / "operations/passwords.md").read_text(), "python")
        exec(listener, {"engine": getattr(engine, "sync_engine", engine)})
    return (PostgreSQL if IS_POSTGRESQL else MySQL)("stock", engine)


stock = create_participant()
other = Memory("other")  # a second branch requires a decision in the log
coordinator = Coordinator(LOG, cluster="shop", participants=[stock, other])


@coordinator.transactional
async def insert() -> None:
    await (await stock.session()).execute(text(INSERT))
    await other.put("key", 1)


@coordinator.transactional
def insert_blocking() -> None:
    stock.blocking.connection().cursor().execute(INSERT)
    other.blocking.put("key", 1)


def handle_request() -> None:
    try:
        insert_blocking()
    finally:
        if WAY == "django":
            from django.db import close_old_connections

            close_old_connections()


async def main() -> None:
    async with coordinator:
        while await asyncio.to_thread(sys.stdin.readline):
            try:
                await (insert() if IS_ASYNC else asyncio.to_thread(handle_request))
                await stock.recover()
            except Exception as error:
                print(repr(error), flush=True)
            else:
                print("committed", flush=True)


asyncio.run(main())
