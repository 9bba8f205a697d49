"""The snippets on the transactions page can be executed as written."""

from __future__ import annotations

from dataclasses import dataclass

from syncpoint import Coordinator
from syncpoint.kafka import Kafka
from syncpoint.postgres import PostgreSQL
from tests.howto import page

PAGE = page.PAGE.with_name("transactions.md")


@dataclass
class Order:
    id: str


@dataclass
class Receipt:
    number: int


def test_transactions_page_snippets_execute() -> None:
    accounts, ledger = (PostgreSQL(name, f"dbname={name}") for name in ("accounts", "ledger"))
    coordinator = Coordinator("memory:", cluster="shop", participants=[accounts, ledger])
    names = {"coordinator": coordinator, "Kafka": Kafka, "Order": Order, "Receipt": Receipt}
    for snippet in page.blocks(PAGE.read_text(), "python"):
        exec(compile(snippet, PAGE.name, "exec", dont_inherit=True), names)
    assert {"refund", "place", "sell"} <= names.keys()
