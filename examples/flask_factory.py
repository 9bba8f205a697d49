"""Flask-SQLAlchemy with an application factory: `gunicorn 'flask_factory:create_app()'`."""

from __future__ import annotations

import os
from collections.abc import Callable
from functools import wraps
from typing import Any

from flask import Blueprint, Flask, current_app, request
from flask.typing import ResponseReturnValue
from flask_sqlalchemy import SQLAlchemy
from sqlalchemy import URL, make_url
from sqlalchemy.orm import Mapped, mapped_column

from syncpoint import Coordinator
from syncpoint.postgres import PostgreSQL

db = SQLAlchemy()
bank = Blueprint("bank", __name__)


class Account(db.Model):
    id: Mapped[str] = mapped_column(primary_key=True)
    balance: Mapped[int]


class Entry(db.Model):
    __bind_key__ = "ledger"
    request: Mapped[str] = mapped_column(primary_key=True)
    account: Mapped[str]
    amount: Mapped[int]


def read_url(variable: str) -> URL:
    return make_url(os.environ[variable]).set(drivername="postgresql+psycopg")


def create_app() -> Flask:
    app = Flask(__name__)
    app.config["SQLALCHEMY_DATABASE_URI"] = read_url("ACCOUNTS_URL")
    app.config["SQLALCHEMY_BINDS"] = {"ledger": read_url("LEDGER_URL")}
    db.init_app(app)
    with app.app_context():
        accounts = PostgreSQL("accounts", db.engine, auto_enlist="strict")
        ledger = PostgreSQL("ledger", db.engines["ledger"], auto_enlist="strict")
    app.extensions["syncpoint"] = Coordinator(
        os.environ["SYNCPOINT_LOG"],
        cluster="shop",
        participants=[accounts, ledger],
    )
    app.register_blueprint(bank)
    return app


def transactional(view: Callable[..., Any]) -> Callable[..., Any]:
    @wraps(view)
    def run(*args: Any, **kwargs: Any) -> Any:
        coordinator = current_app.extensions["syncpoint"]
        return coordinator.transactional(attempts=3)(view)(*args, **kwargs)

    return run


@bank.post("/accounts/<source>/transfers")
@transactional
def transfer(source: str) -> ResponseReturnValue:
    order = request.get_json()
    account = db.get_or_404(Account, source)
    account.balance = Account.balance - order["amount"]
    db.session.add(Entry(request=order["id"], account=order["target"], amount=order["amount"]))
    db.session.commit()  # both databases commit when the view returns
    return {"balance": account.balance}
