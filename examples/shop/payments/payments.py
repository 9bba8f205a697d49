"""Payment service: Flask and SQLAlchemy. `gunicorn --threads 8 payments:app`"""

from __future__ import annotations

import os
from typing import Any

from flask import Flask, request
from sqlalchemy import create_engine, make_url, text
from sqlalchemy.orm import Session

from syncpoint import Coordinator, Sagas
from syncpoint.http import WSGITransactionMiddleware
from syncpoint.postgres import PostgreSQL

engine = create_engine(make_url(os.environ["DATABASE_URL"]).set(drivername="postgresql+psycopg"))

payments = PostgreSQL("payments", engine, auto_enlist="strict")
coordinator = Coordinator(os.environ["SYNCPOINT_LOG"], cluster="shop", participants=[payments])
sagas = Sagas(coordinator, service="payments")

app = Flask(__name__)
app.wsgi_app = WSGITransactionMiddleware(  # type: ignore[method-assign]
    app.wsgi_app, coordinator=coordinator, secret=os.environ["SHOP_SECRET"]
)

TAKE = text(
    "UPDATE wallet SET money = money - :price WHERE customer = :customer AND money >= :price "
    "RETURNING money"
)
ENTER = text("INSERT INTO payment VALUES (:id, :customer, :price)")


class Declined(Exception):
    """The customer has too little money."""


def insert_payment(order_id: str, customer: str, price: int) -> None:
    values = {"id": order_id, "customer": customer, "price": price}
    with Session(engine) as session, session.begin():
        if session.scalar(TAKE, values) is None:
            raise Declined(f"{customer} cannot pay {price}")
        session.execute(ENTER, values)


# For a caller's transaction.


@app.post("/payments")
@coordinator.transactional(propagation="mandatory")  # no payment without an order
def pay() -> dict[str, Any]:
    order = request.get_json()
    insert_payment(order["id"], order["customer"], order["price"])
    return {"paid": order["price"]}


@app.errorhandler(Declined)
def handle_refusal(error: Declined) -> tuple[dict[str, str], int]:
    return {"detail": str(error)}, 422


# For a caller's saga.


@sagas.step(transactional=True, pivot=True, errors=(Declined,))
def debit(order_id: str, customer: str, price: int) -> None:
    insert_payment(order_id, customer, price)


@sagas.saga
def charge(order_id: str, customer: str, price: int) -> None:
    debit(order_id, customer, price)
