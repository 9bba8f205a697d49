"""Django's ORM in transactions. DATABASE_URL is a PostgreSQL or MySQL database."""

from __future__ import annotations

import os

import django
import pymysql
from django.conf import settings
from django.db import IntegrityError, connection, models, transaction
from helpers import Declined, connect_args, create_bookings, raises, take_bookings

from syncpoint import Coordinator, TransactionAborted, TransactionError
from syncpoint.mysql import MySQL
from syncpoint.postgres import PostgreSQL
from syncpoint.testing import vote_no

URL, LEDGER_URL = os.environ["DATABASE_URL"], os.environ["LEDGER_URL"]
IS_POSTGRESQL = URL.startswith("postgresql")

pymysql.install_as_MySQLdb()
address = {name.upper(): value for name, value in connect_args(URL).items()}
backend = f"django.db.backends.{'postgresql' if IS_POSTGRESQL else 'mysql'}"
settings.configure(
    DATABASES={"default": {"ENGINE": backend, "NAME": address.pop("DATABASE"), **address}}
)
django.setup()

stock = (PostgreSQL if IS_POSTGRESQL else MySQL)("stock", URL)
ledger = PostgreSQL("ledger", LEDGER_URL)
coordinator = Coordinator("sqlite:///log.db", cluster="shop", participants=[stock, ledger])
callbacks = []


class Booking(models.Model):
    id = models.AutoField(primary_key=True)
    name = models.CharField(max_length=64)

    class Meta:
        app_label = "shop"
        db_table = "booking"
        managed = False


def enlist_and_book(name: str) -> Booking:
    stock.blocking.enlist(connection.connection if IS_POSTGRESQL else connection)
    ledger.blocking.connection().execute("INSERT INTO booking (name) VALUES (%s)", (name,))
    (booking := Booking(name=name)).save()
    return booking


@coordinator.transactional(idempotency_key=lambda name: name, record_result=True)
def book(name: str) -> int:
    booking = enlist_and_book(name)
    assert Booking.objects.select_for_update().get(name=name) == booking
    with raises(IntegrityError), transaction.atomic():  # a savepoint
        Booking.objects.create(name=name)
    transaction.on_commit(lambda: callbacks.append(name))
    if name == "declined":
        raise Declined
    return booking.id


def view(name: str) -> int:
    with transaction.atomic():  # as with ATOMIC_REQUESTS
        result = book(name)
        assert name not in callbacks or name == "repeated"
    return result


def main() -> None:
    view("kept")
    assert view("repeated") == view("repeated")
    with raises(Declined):
        view("declined")
    with vote_no(ledger), raises(TransactionAborted):
        view("refused")
    with raises(TransactionError), transaction.atomic():
        Booking.objects.count()
        book("after a query")
    assert callbacks == ["kept", "repeated"], callbacks

    connection.ensure_connection()
    with coordinator.blocking.transaction():
        enlist_and_book("without atomic")
    with raises(Declined), coordinator.blocking.transaction():
        enlist_and_book("declined without atomic")
        raise Declined
    if not IS_POSTGRESQL:
        with raises(TransactionAborted), coordinator.blocking.transaction():
            enlist_and_book("marked for rollback")
            transaction.set_rollback(True)

    Booking.objects.create(name="in autocommit mode again")
    committed = {"kept", "repeated", "without atomic"}
    assert take_bookings(LEDGER_URL) == committed
    assert take_bookings(URL) == committed | {"in autocommit mode again"}


create_bookings(URL, LEDGER_URL)
with coordinator.blocking:
    main()
print("done")
