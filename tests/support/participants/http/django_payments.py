"""A Django service whose views join the caller's transaction: `python -m … asgi|wsgi|serial PORT`.

`SYNCPOINT_LOG` and `LEDGER_URL` name its log and its database. `serial` is WSGI with one thread.
"""

from __future__ import annotations

import asyncio
import os
import sys
from contextlib import suppress

import django
import uvicorn
from django.conf import settings
from django.core.asgi import get_asgi_application
from django.core.wsgi import get_wsgi_application
from django.db import IntegrityError, connection, transaction
from django.http import Http404, HttpRequest, HttpResponse
from django.urls import path
from psycopg.conninfo import conninfo_to_dict
from werkzeug.serving import make_server

from syncpoint import Coordinator, TransactionError
from syncpoint.django import participant
from syncpoint.http import (
    TransactionMiddleware,
    WSGITransactionMiddleware,
    declare_calls_independent,
)
from syncpoint.postgres import PostgreSQL
from tests.support.participants.http.services import SECRET, SETTINGS

options = conninfo_to_dict(os.environ["LEDGER_URL"])
database = {
    "ENGINE": "django.db.backends.postgresql",
    "NAME": options["dbname"],
    **{key.upper(): options.get(key, "") for key in ("host", "port", "user", "password")},
}
settings.configure(
    DATABASES={"default": database},
    ROOT_URLCONF=__name__,
    ALLOWED_HOSTS=["*"],
    SECRET_KEY="k",
    DEBUG=False,
)
django.setup()

if os.environ.get("USE_ORM"):
    ledger = participant("default", name="ledger")
else:
    ledger = PostgreSQL("ledger", os.environ["LEDGER_URL"])
coordinator = Coordinator(
    os.environ["SYNCPOINT_LOG"],
    cluster="shop",
    participants=[ledger],
    settings=SETTINGS,
)


@coordinator.transactional
def give(request: HttpRequest) -> HttpResponse:
    """A synchronous view, which Django runs in a thread under ASGI."""
    amount = int(request.GET["amount"])
    conn = ledger.blocking.connection()
    conn.execute("UPDATE account SET balance = balance + %s WHERE id = 'alice'", (amount,))
    return HttpResponse(f"given {amount}")


@coordinator.transactional
async def give_async(request: HttpRequest) -> HttpResponse:
    amount = int(request.GET["amount"])
    conn = await ledger.connection()
    await conn.execute("UPDATE account SET balance = balance + %s WHERE id = 'alice'", (amount,))
    return HttpResponse(f"given {amount}")


def fail(request: HttpRequest) -> HttpResponse:
    """A view without the decorator, whose exception only Django sees."""
    ledger.blocking.connection().execute(f"DO $$ BEGIN RAISE {request.GET['error']}; END $$")
    return HttpResponse()


@coordinator.transactional
def give_orm(request: HttpRequest) -> HttpResponse:
    try:
        connection.cursor().execute("UPDATE account SET balance = balance + 30")
    except TransactionError as error:
        return HttpResponse(str(error))
    return HttpResponse("given")


def read_orm(request: HttpRequest) -> HttpResponse:
    if "independent" in request.GET:
        declare_calls_independent()
    connection.cursor().execute("SELECT * FROM account")
    return HttpResponse()


@transaction.atomic
def refuse_orm(request: HttpRequest) -> HttpResponse:
    with suppress(IntegrityError), transaction.atomic():
        for statement in request.GET.getlist("sql"):
            connection.cursor().execute(statement)
    connection.cursor().execute("INSERT INTO account VALUES ('carol', 1)")
    raise Http404


urlpatterns = [
    path("refuse_orm", refuse_orm),
    path("read_orm", read_orm),
    path("give_orm", give_orm),
    path("give", give),
    path("give_async", give_async),
    path("fail", fail),
]


async def serve_asgi(port: int) -> None:
    app = TransactionMiddleware(get_asgi_application(), coordinator=coordinator, secret=SECRET)
    async with coordinator:
        config = uvicorn.Config(app, port=port, log_level="warning", lifespan="off")
        await uvicorn.Server(config).serve()


if __name__ == "__main__":
    port = int(sys.argv[2])
    if sys.argv[1] == "asgi":
        asyncio.run(serve_asgi(port))
    else:
        if sys.argv[1] == "serial":  # a sweep would also free the thread
            Coordinator._run_recovery = lambda *_: asyncio.sleep(0)
        wsgi = WSGITransactionMiddleware(
            get_wsgi_application(), coordinator=coordinator, secret=SECRET
        )
        make_server("127.0.0.1", port, wsgi, threaded=sys.argv[1] == "wsgi").serve_forever()
