"""Payment service: Flask and SQLAlchemy. `gunicorn --threads 8 payments:app`"""

from __future__ import annotations

import os
from typing import Any

from flask import Flask, request
from sqlalchemy import text

from syncpoint import Coordinator
from syncpoint.http import WSGITransactionMiddleware
from syncpoint.postgres import PostgreSQL

payments = PostgreSQL("payments", os.environ["PAYMENTS_URL"])
coordinator = Coordinator(os.environ["SYNCPOINT_LOG"], cluster="shop", participants=[payments])

app = Flask(__name__)
app.wsgi_app = WSGITransactionMiddleware(  # type: ignore[method-assign]
    app.wsgi_app, coordinator=coordinator, secret=os.environ["SHOP_SECRET"]
)

TAKE = text("UPDATE wallet SET money = money - :price WHERE customer = :customer")
ENTER = text("INSERT INTO payment VALUES (:id, :customer, :price)")


@app.post("/payments")
@coordinator.transactional(propagation="mandatory")  # no payment without an order
def pay() -> dict[str, Any]:
    order = request.get_json()
    session = payments.blocking.session()
    session.execute(TAKE, order)  # an overdraft raises, which rolls back all three services
    session.execute(ENTER, order)
    return {"paid": order["price"]}
