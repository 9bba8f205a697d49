"""The model of the SQLAlchemy programs.

DATABASE_URL is a PostgreSQL or MySQL database, and LEDGER_URL a PostgreSQL database.
"""

from __future__ import annotations

import os

from helpers import take_bookings
from sqlalchemy import String
from sqlalchemy.orm import DeclarativeBase, Mapped, mapped_column

URL, LEDGER_URL = os.environ["DATABASE_URL"], os.environ["LEDGER_URL"]
IS_POSTGRESQL = URL.startswith("postgresql")


class Base(DeclarativeBase):
    pass


class Booking(Base):
    __tablename__ = "booking"

    id: Mapped[int] = mapped_column(primary_key=True)
    name: Mapped[str] = mapped_column(String(64))


def engine_url(driver: str) -> str:
    return URL.replace("://", f"+{driver}://", 1)


def expect_committed(*names: str) -> None:
    """Check that both databases have exactly these bookings, and delete them."""
    for url in (URL, LEDGER_URL):
        found = take_bookings(url)
        assert found == set(names), (found, names)
