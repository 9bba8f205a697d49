"""The SQLAlchemy model of the FastAPI and Flask services, with listeners that record events."""

from __future__ import annotations

import os

from sqlalchemy import event, func, make_url, select
from sqlalchemy.orm import DeclarativeBase, Mapped, Session, mapped_column

from tests.integration.services.differential.service import record

URL = make_url(os.environ["DATABASE_URL"]).set(drivername="postgresql+psycopg")


class Base(DeclarativeBase):
    pass


class Note(Base):
    __tablename__ = "service_note"

    id: Mapped[int] = mapped_column(primary_key=True)
    text: Mapped[str | None]


def record_events(target: type, *names: str) -> None:
    for name in names:
        event.listen(target, name, lambda *_, name=name: record(name))


def work_in_background(session: Session) -> None:
    """Read the request's rows, and write another."""
    record(f"background sees {session.scalar(select(func.count(Note.id)))}")
    session.add(Note(text="background"))
    session.commit()


record_events(Note, "after_insert", "after_update", "after_delete")
record_events(Session, "before_commit", "after_commit", "after_rollback", "after_soft_rollback")
record_events(Session, "persistent_to_transient", "deleted_to_persistent")
