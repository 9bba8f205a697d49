"""Synchronous services in one transaction: Flask behind a real server, `httpx.Client`, threads."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path

import pytest
from flask import Flask, request

from syncpoint import Coordinator, TransactionAborted, TransactionError
from syncpoint.http import WSGITransactionMiddleware
from syncpoint.postgres import PostgreSQL
from tests.support.participants.http.services import SECRET, SETTINGS, Shop, serving_wsgi

BALANCE = "SELECT balance FROM account WHERE id = 'alice'"


class Payments:
    """A Flask service with synchronous handlers."""

    def __init__(self, log: str, database: str) -> None:
        self.ledger = PostgreSQL("ledger", database, pool_size=4)
        self.coordinator = Coordinator(
            log, cluster="shop", participants=[self.ledger], settings=SETTINGS
        )
        self.runs = 0
        self.app = Flask("payments")
        self.app.wsgi_app = WSGITransactionMiddleware(  # type: ignore[method-assign]
            self.app.wsgi_app, coordinator=self.coordinator, secret=SECRET
        )
        transactional = self.coordinator.transactional
        self.app.add_url_rule("/give", "give", transactional(self.give), methods=["POST"])
        mandatory = transactional(propagation="mandatory")(self.give)
        self.app.add_url_rule("/mandatory", "mandatory", mandatory, methods=["POST"])
        self._keyed = transactional(idempotency_key=lambda amount, key: key, record_result=True)(
            self.pay_once
        )
        self.app.add_url_rule("/once", "once", self.once, methods=["POST"])

    def once(self) -> str:
        return str(self._keyed(int(request.args["amount"]), request.headers["Idempotency-Key"]))

    def give(self) -> str:
        return str(self.pay_once(int(request.args["amount"]), ""))

    def pay_once(self, amount: int, key: str) -> int:
        self.runs += 1
        conn = self.ledger.blocking.connection()
        conn.execute("UPDATE account SET balance = balance + %s WHERE id = 'alice'", (amount,))
        [balance] = conn.execute(BALANCE).fetchone() or [0]
        return int(balance)


@pytest.fixture
def payments(tmp_path: Path, second_database: str) -> Iterator[Payments]:
    payments = Payments(f"sqlite:///{tmp_path / 'syncpoint.db'}", second_database)
    yield payments
    payments.coordinator.blocking.close()


@pytest.fixture
def shop(payments: Payments, tmp_path: Path, database: str, second_database: str) -> Iterator[Shop]:
    log = f"sqlite:///{tmp_path / 'syncpoint.db'}"
    with serving_wsgi(payments.app) as url:
        shop = Shop(log, (database, second_database), payments, url)
        yield shop
        shop.blocking_client.close()
        shop.coordinator.blocking.close()


def test_both_services_commit_together(shop: Shop) -> None:
    @shop.coordinator.transactional
    def transfer(amount: int) -> str:
        shop.take_blocking(amount)
        return shop.blocking_client.post("/give", params={"amount": amount}).text

    assert transfer(30) == "130"
    assert shop.settled_blocking() == (70, 130)


def test_both_services_abort_together(shop: Shop) -> None:
    with pytest.raises(ZeroDivisionError), shop.coordinator.blocking.transaction():
        shop.take_blocking(30)
        shop.blocking_client.post("/give", params={"amount": 30})
        raise ZeroDivisionError
    assert shop.settled_blocking() == (100, 100)


def test_called_service_failure_aborts_transaction(shop: Shop) -> None:
    with pytest.raises(TransactionAborted, match="account_balance_check"):  # noqa: SIM117
        with shop.coordinator.blocking.transaction():
            shop.take_blocking(30)
            response = shop.blocking_client.post("/give", params={"amount": -500})
    assert response.status_code == 500 and "account_balance_check" not in response.text
    assert shop.settled_blocking() == (100, 100)


def test_request_without_transaction_follows_propagation(shop: Shop) -> None:
    assert shop.blocking_client.post("/give", params={"amount": 30}).text == "130"
    assert shop.blocking_client.post("/mandatory", params={"amount": 30}).status_code == 500
    assert shop.settled_blocking() == (100, 130)
    with shop.coordinator.blocking.transaction():
        assert shop.blocking_client.post("/mandatory", params={"amount": 30}).text == "160"
    assert shop.settled_blocking() == (100, 160)


def test_retried_request_returns_recorded_result(shop: Shop, payments: Payments) -> None:
    order = {"params": {"amount": 30}, "headers": {"Idempotency-Key": "order 7"}}
    responses = {shop.blocking_client.post("/once", **order).text for _ in range(3)}  # type: ignore[arg-type]
    assert responses == {"130"}
    assert payments.runs == 1
    assert shop.settled_blocking() == (100, 130)


def test_rollback_only_transaction_sends_no_request(shop: Shop, payments: Payments) -> None:
    with pytest.raises(TransactionAborted, match="enough"):  # noqa: SIM117
        with shop.coordinator.blocking.transaction() as transaction:
            transaction.abort("enough")
            with pytest.raises(TransactionError, match="can no longer be called"):
                shop.blocking_client.post("/give", params={"amount": 30})
    assert payments.runs == 0
