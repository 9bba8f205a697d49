"""SQLAlchemy's `Session` in transactions: `python sync_sessions.py DRIVER ...`."""

from __future__ import annotations

import sys
from contextlib import contextmanager, suppress

from helpers import Declined, create_bookings, raises
from orm_shop import (
    INSERT,
    IS_POSTGRESQL,
    LEDGER_URL,
    URL,
    Booking,
    Shop,
    engine_url,
    expect_committed,
)
from sqlalchemy import create_engine, event, func, select
from sqlalchemy.exc import IntegrityError
from sqlalchemy.orm import Session, sessionmaker

from syncpoint import TransactionAborted, TransactionError
from syncpoint.testing import vote_no


@contextmanager
def transaction(shop: Shop, name: str):
    """Run the block in a transaction that also books `name` in the ledger."""
    with shop.coordinator.blocking.transaction():
        shop.ledger.blocking.session().add(Booking(name=name))
        yield


def use_provided_session(shop: Shop) -> None:
    events = []

    @shop.coordinator.transactional
    def book(name: str) -> Booking:
        session = shop.stock.blocking.session()
        assert isinstance(session, Session) and session is shop.stock.blocking.session()
        event.listen(session, "after_commit", lambda _: events.append(name))
        session.add(booking := Booking(name=name))  # flushed before the vote
        shop.ledger.blocking.session().add(Booking(name=name))
        if name == "declined":
            session.flush()
            raise Declined
        return booking

    booking = book("kept")
    assert booking.id and booking.name == "kept"
    with raises(Declined):
        book("declined")
    with vote_no(shop.ledger), raises(TransactionAborted):
        book("refused")
    assert events == ["kept"], events

    with transaction(shop, "after savepoint"):
        session = shop.stock.blocking.session()
        with raises(IntegrityError), session.begin_nested():
            session.add(Booking(name="kept"))
        session.execute(INSERT, {"name": "after savepoint"})
    with raises(TransactionAborted), transaction(shop, "caught error"):
        session = shop.stock.blocking.session()
        session.execute(INSERT, {"name": "caught error"})
        with raises(IntegrityError):
            session.execute(INSERT, {"name": "kept"})
    expect_committed("kept", "after savepoint")


def enlist_own_session(shop: Shop, sessions: sessionmaker) -> None:
    @shop.coordinator.transactional
    def book(session: Session, name: str) -> Booking:
        shop.stock.blocking.enlist(session)
        session.add(booking := Booking(name=name))
        shop.ledger.blocking.session().add(Booking(name=name))
        if name == "declined":
            session.flush()
            raise Declined
        if name == "own commit":
            session.commit()
        return booking

    with sessions() as session:
        booking = book(session, "first")
        assert booking.id and booking.name == "first"
        if not IS_POSTGRESQL:
            session.commit()  # MySQL cannot enlist a session that has read
        with raises(Declined):
            book(session, "declined")
        with vote_no(shop.ledger), raises(TransactionAborted):
            book(session, "refused")
        with raises(TransactionError):
            book(session, "own commit")
        book(session, "second")
        assert session.scalar(select(func.count(Booking.id))) == 2
        session.commit()  # the session is an ordinary one again
    expect_committed("first", "second")


def enlist_own_connection(shop: Shop, engine) -> None:
    for name in ("kept", "declined"):
        with suppress(Declined), engine.connect() as connection, transaction(shop, name):
            shop.stock.blocking.enlist(connection)
            connection.execute(INSERT, {"name": name})
            if name == "declined":
                raise Declined
    expect_committed("kept")


def flush_on_commit(shop: Shop, sessions: sessionmaker) -> None:
    for name in ("kept", "declined"):
        with suppress(Declined), sessions() as session, transaction(shop, name):
            shop.stock.blocking.enlist(session, flush_on_commit=True)
            session.add(booking := Booking(name=name))
            session.commit()
            assert booking.id
            if name == "declined":
                raise Declined
    with raises(TransactionAborted), sessions() as session, transaction(shop, "rolled back"):
        shop.stock.blocking.enlist(session, flush_on_commit=True)
        session.add(Booking(name="rolled back"))
        session.commit()
        session.rollback()
    expect_committed("kept")


def enlist_after_reading(shop: Shop, sessions: sessionmaker) -> None:
    with sessions.begin() as session:
        session.add(Booking(name="old name"))
    with sessions() as session:
        booking = session.scalars(select(Booking)).one()
        with transaction(shop, "new name"):
            shop.stock.blocking.enlist(session)
            booking.name = "new name"
    with raises(TransactionError), sessions() as session, transaction(shop, "not enlisted"):
        session.execute(INSERT, {"name": "not enlisted"})
        session.commit()
    expect_committed("new name")


def main() -> None:
    create_bookings(URL, LEDGER_URL)
    shop = Shop(URL)
    with shop.coordinator.blocking:
        use_provided_session(shop)
    for driver in sys.argv[1:]:
        print(driver, file=sys.stderr)
        engine = create_engine(engine_url(driver))
        shop, sessions = Shop(engine), sessionmaker(engine)
        with shop.coordinator.blocking:
            use_provided_session(shop)
            enlist_own_session(shop, sessions)
            enlist_own_connection(shop, engine)
            if IS_POSTGRESQL:
                flush_on_commit(shop, sessions)
                enlist_after_reading(shop, sessions)
        engine.dispose()


main()
print("done")
