"""A Flask service on threads: `gunicorn --workers 2 --threads 4 flask_app:app`."""

from __future__ import annotations

import math
import os

from flask import Flask, abort, request
from flask.typing import ResponseReturnValue
from sqlalchemy import create_engine, make_url, text
from sqlalchemy.orm import Session

from syncpoint import (
    Coordinator,
    IdempotencyKeyConflict,
    LogUnavailable,
    OutcomeUnknown,
    Overloaded,
    TransactionAborted,
)
from syncpoint.postgres import PostgreSQL

url = make_url(os.environ["ACCOUNTS_URL"]).set(drivername="postgresql+psycopg")
engine = create_engine(url)
accounts = PostgreSQL("accounts", engine, auto_enlist="strict")
ledger = PostgreSQL("ledger", os.environ["LEDGER_URL"])
coordinator = Coordinator(
    os.environ["SYNCPOINT_LOG"],
    cluster="shop",
    participants=[accounts, ledger],
)
app = Flask(__name__)


@app.post("/transfers")
def post_transfer() -> ResponseReturnValue:
    key = request.headers.get("Idempotency-Key") or abort(400, "missing Idempotency-Key")
    return {"balance": transfer(key, **request.get_json())}


@coordinator.transactional(
    timeout=5, attempts=3, idempotency_key=lambda key, **_: f"bank:{key}", record_result=True
)
def transfer(key: str, source: str, target: str, amount: int) -> int:
    update = text("UPDATE account SET balance = balance - :amount WHERE id = :id RETURNING balance")
    with Session(engine) as session, session.begin():  # commits with the ledger's entry
        balance: int | None = session.scalar(update, {"amount": amount, "id": source})
    if balance is None:
        abort(404, f"there is no account {source}")  # any exception rolls both back
    conn = ledger.blocking.connection()  # a psycopg.Connection
    conn.execute("INSERT INTO entry VALUES (%s, %s, %s)", (key, target, amount))
    return balance


@app.get("/transactions/<transaction_id>")
def status(transaction_id: str) -> ResponseReturnValue:
    try:
        return {"status": coordinator.blocking.status(transaction_id)}
    except ValueError:
        abort(404, "no such transaction")


@app.errorhandler(IdempotencyKeyConflict)
def key_conflict(error: IdempotencyKeyConflict) -> ResponseReturnValue:
    return {"error": "this key was used for another request"}, 422


@app.errorhandler(OutcomeUnknown)
def unknown(error: OutcomeUnknown) -> ResponseReturnValue:
    headers = {"Location": f"/transactions/{error.transaction_id}"}
    return {"transaction": error.transaction_id}, 202, headers


@app.errorhandler(Overloaded)
def overloaded(error: Overloaded) -> ResponseReturnValue:
    return {"error": "try again"}, 503, {"Retry-After": str(math.ceil(error.retry_after))}


@app.errorhandler(TransactionAborted)
def aborted(error: TransactionAborted) -> ResponseReturnValue:
    if error.retryable:  # the message may quote other users' SQL, so it is not for the client
        return {"error": "try again"}, 503, {"Retry-After": "1"}
    return {"error": "rolled back"}, 409


@app.errorhandler(LogUnavailable)
def unavailable(error: LogUnavailable) -> ResponseReturnValue:
    return {"error": "try again"}, 503, {"Retry-After": "1"}
