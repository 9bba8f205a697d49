"""The model and the coordinator of the SQLAlchemy programs.

DATABASE_URL is a PostgreSQL or MySQL database, and LEDGER_URL a PostgreSQL database.
"""

from __future__ import annotations

import os
from typing import Any

from helpers import take_bookings
from sqlalchemy import String, text
from sqlalchemy.orm import DeclarativeBase, Mapped, mapped_column

from syncpoint import Coordinator, Settings
from syncpoint.mysql import MySQL
from syncpoint.postgres import PostgreSQL

URL, LEDGER_URL = os.environ["DATABASE_URL"], os.environ["LEDGER_URL"]
IS_POSTGRESQL = URL.startswith("postgresql")
INSERT = text("INSERT INTO booking (name) VALUES (:name)")


class Base(DeclarativeBase):
    pass


class Booking(Base):
    __tablename__ = "booking"

    id: Mapped[int] = mapped_column(primary_key=True)
    name: Mapped[str] = mapped_column(String(64))


def engine_url(driver: str) -> str:
    return URL.replace("://", f"+{driver}://", 1)


class Shop:
    """A coordinator whose participant `stock` is made from an engine or a URL."""

    def __init__(self, source: Any) -> None:
        self.stock = (PostgreSQL if IS_POSTGRESQL else MySQL)("stock", source)
        self.ledger = PostgreSQL("ledger", LEDGER_URL)
        self.coordinator = Coordinator(
            "sqlite:///log.db",
            cluster="shop",
            participants=[self.stock, self.ledger],
            settings=Settings(unenlisted_work="refuse"),
        )


def expect_committed(*names: str) -> None:
    """Check that both databases have exactly these bookings, and delete them."""
    for url in (URL, LEDGER_URL):
        found = take_bookings(url)
        assert found == set(names), (found, names)
