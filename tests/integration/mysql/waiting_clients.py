"""A program that updates one row through each pool and ORM, and never sees its deadlines pass."""

from __future__ import annotations

import asyncio
import json
import sys

import django
import pymysql
from django.conf import settings
from django.db import connection
from sqlalchemy import create_engine, text
from sqlalchemy.ext.asyncio import AsyncSession, create_async_engine
from sqlalchemy.orm import Session

from syncpoint import Coordinator
from syncpoint.mysql import MySQL
from tests.support.held_clock import clock_held
from tests.support.participants.mysql.clients import DEBIT, execute

LOG, URL, CONNECT_ARGS = json.loads(sys.argv[1])
pymysql.install_as_MySQLdb()
DATABASE = {name.upper(): value for name, value in CONNECT_ARGS.items()}
DATABASE |= {"ENGINE": "django.db.backends.mysql", "NAME": CONNECT_ARGS["database"]}
settings.configure(DATABASES={"default": DATABASE})
django.setup()

engine = create_engine(URL.replace("://", "+pymysql://"))
async_engine = create_async_engine(URL.replace("://", "+asyncmy://"))
stock = MySQL("stock", engine)
coordinator = Coordinator(LOG, cluster="shop", participants=[stock])
transactional = coordinator.transactional(timeout=20)


@transactional
def debit_blocking(api: str) -> None:
    if api == "connection":
        stock.blocking.connection().cursor().execute(DEBIT)
    elif api == "session":
        stock.blocking.session().execute(text(DEBIT))
    elif api == "own session":
        session = Session(engine)
        stock.blocking.enlist(session)
        session.execute(text(DEBIT))
    else:
        own = connection if api == "django" else pymysql.connect(**CONNECT_ARGS)
        stock.blocking.enlist(own)
        own.cursor().execute(DEBIT)


@transactional
async def debit(api: str) -> None:
    if api == "connection":
        await execute(await stock.connection(), DEBIT)
    elif api == "session":
        await (await stock.session()).execute(text(DEBIT))
    else:
        session = AsyncSession(async_engine)
        await stock.enlist(session)
        await session.execute(text(DEBIT))


async def main() -> None:
    apis = ("connection", "session", "own session")
    async with coordinator:
        with clock_held():
            threads = (
                asyncio.to_thread(debit_blocking, api) for api in (*apis, "django", "driver")
            )
            await asyncio.gather(*threads, *map(debit, apis))


asyncio.run(main())
