"""Django views under `atomic_requests()`, on two aliases. DATABASE_URL may be on MySQL."""

from __future__ import annotations

import os

import django
import pymysql
from django.conf import settings
from django.db import connections, transaction
from django.http import HttpResponse
from django.test import Client
from django.urls import path
from helpers import Declined, connect_args, create_bookings, raises, take_bookings

from syncpoint import Coordinator, TransactionAborted
from syncpoint.django import atomic_requests, participant
from syncpoint.testing import vote_no

URLS = {"default": os.environ["DATABASE_URL"], "ledger": os.environ["LEDGER_URL"]}


def describe_database(url: str) -> dict[str, object]:
    address = {name.upper(): value for name, value in connect_args(url).items()}
    backend = f"django.db.backends.{url.partition(':')[0]}"
    return {"ENGINE": backend, "NAME": address.pop("DATABASE"), **address}


pymysql.install_as_MySQLdb()
settings.configure(
    ALLOWED_HOSTS=["testserver"],
    DATABASES={alias: describe_database(url) for alias, url in URLS.items()},
    MIDDLEWARE=["__main__.middleware"],
    ROOT_URLCONF="__main__",
    SECRET_KEY="unused",
)
django.setup()

stock = participant("default", name="stock")
ledger = participant("ledger")
coordinator = Coordinator("sqlite:///log.db", cluster="shop", participants=[stock, ledger])
middleware = atomic_requests(coordinator)
committed = []


def book(request, name: str) -> HttpResponse:
    for alias in URLS:
        with connections[alias].cursor() as cursor:
            cursor.execute("INSERT INTO booking (name) VALUES (%s)", [name])
    transaction.on_commit(lambda: committed.append(name))
    if name == "declined":
        raise Declined
    if name == "conflict":
        transaction.set_rollback(True)
        return HttpResponse(status=409)
    return HttpResponse(status=201)


@transaction.non_atomic_requests
@transaction.non_atomic_requests(using="ledger")
def book_and_fail(request) -> HttpResponse:
    book(request, "exempt")
    raise Declined


urlpatterns = [path("exempt", book_and_fail), path("<name>", book)]

create_bookings(*URLS.values())
client = Client()
with coordinator.blocking:
    assert client.post("/kept").status_code == 201
    assert client.post("/conflict").status_code == 409
    with raises(Declined):
        client.post("/declined")
    with vote_no(ledger), raises(TransactionAborted):
        client.post("/refused")
    with raises(Declined):
        client.post("/exempt")
assert committed == ["kept", "exempt"], committed
for url in URLS.values():
    names = take_bookings(url)
    assert names == {"kept", "exempt"}, names
print("done")
