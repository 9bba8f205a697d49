"""Idempotency keys of calls with mapped objects, in a log that 0.3.0 and the present code share."""

from __future__ import annotations

from tests.released.versions import run

PROGRAM = """
import sys
from pydantic import BaseModel
from sqlalchemy.orm import DeclarativeBase, Mapped, mapped_column
from syncpoint import Coordinator, IdempotencyKeyConflict

class Base(DeclarativeBase):
    pass

class Invoice(Base):
    __tablename__ = "invoice"
    amount: Mapped[int] = mapped_column(primary_key=True)

class Note(BaseModel):
    text: str | None = None

coordinator = Coordinator("sqlite:///log.db", cluster="shop")

@coordinator.transactional(idempotency_key=lambda key, *_: key, record_result=True)
def store(key: str, invoice: Invoice, order: dict, note: Note) -> int:
    return invoice.amount

with coordinator.blocking:
    for call in sys.argv[1:]:
        key, amount, customer = call.split()
        order = {"customer": customer, "invoices": [Invoice(amount=int(amount))]}
        try:
            print(store(key, Invoice(amount=int(amount)), order, Note(text=None)))
        except IdempotencyKeyConflict:
            print("conflict")
"""


def test_fingerprints_with_unsaved_objects_match_in_both_directions(third, present, tmp_path):
    def call(version, *calls):
        return run(version, "-c", PROGRAM, *calls, cwd=tmp_path).split()

    assert call(third, "old 5 ann") == ["5"]
    assert call(present, "old 5 ann", "old 5 bob", "new 7 ann") == ["5", "conflict", "7"]
    assert call(third, "new 7 ann", "new 7 bob", "new 8 ann") == ["7", "conflict", "7"]
    assert call(present, "old 6 ann", "new 8 ann") == ["5", "conflict"]
