"""Rollbacks under `auto_enlist="strict"`: only a session with a savepoint may continue after one.

The argument is a synchronous driver for DATABASE_URL.
"""

from __future__ import annotations

import sys

from helpers import create_bookings, raises
from orm_shop import IS_POSTGRESQL, LEDGER_URL, URL, Booking, engine_url, expect_committed
from sqlalchemy import create_engine
from sqlalchemy.orm import Session

from syncpoint import Coordinator, TransactionAborted
from syncpoint.mysql import MySQL
from syncpoint.postgres import PostgreSQL

engine = create_engine(engine_url(sys.argv[1]))
stock = (PostgreSQL if IS_POSTGRESQL else MySQL)("stock", engine, auto_enlist="strict")
ledger = PostgreSQL("ledger", LEDGER_URL)
coordinator = Coordinator("sqlite:///log.db", cluster="shop", participants=[stock, ledger])


@coordinator.transactional
def book(name: str, **options: str) -> None:
    with Session(engine, **options) as session:
        session.add(Booking(name=name))
        session.commit()
        session.add(Booking(name="draft"))
        session.flush()
        session.rollback()
    ledger.blocking.connection().execute("INSERT INTO booking (name) VALUES (%s)", (name,))


create_bookings(URL, LEDGER_URL)
with coordinator.blocking:
    book("savepoint", join_transaction_mode="create_savepoint")
    with raises(TransactionAborted):
        book("plain")
expect_committed("savepoint")
engine.dispose()
print("done")
