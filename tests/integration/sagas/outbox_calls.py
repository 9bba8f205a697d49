"""The behavior of `using(connection)` and `connection=` that is common to every kind of connection.

Each check takes a `Caller` and a URL after `reset_database`. As a program, this runs them on
Django, whose settings need a process of their own. The arguments are one of
`record_senders.DJANGO_VARIANTS` and the database's URL.
"""

from __future__ import annotations

import asyncio
import sys
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from contextvars import ContextVar
from datetime import timedelta

import pytest

from syncpoint import ConfigurationError, Coordinator, Sagas, TransactionError
from syncpoint.participants.local.connections import run_blocking
from syncpoint.participants.memory import Memory
from syncpoint.participants.postgres.sql.saga_outbox_table import CREATE, TABLE
from syncpoint.postgres import PostgreSQL
from tests.integration.kafka.caller_connections import ORM_KINDS, Caller, resolve
from tests.integration.kafka.record_senders import configure_django
from tests.support.servers.postgres import query
from tests.support.waiting import until

WRITE = "INSERT INTO orders DEFAULT VALUES"
UNREACHABLE_LOG = "postgresql://nobody@unused.invalid/log"
tenant: ContextVar[str] = ContextVar("outbox_tenant", default="")


class ReversingCodec:
    def encode(self, data):
        return data[::-1]

    decode = encode


def reset_database(url):
    drop = "DROP SCHEMA IF EXISTS public, tenant CASCADE; CREATE SCHEMA public"
    query(url, f"{drop}; CREATE TABLE orders (id serial PRIMARY KEY); {CREATE}")
    return url


def list_rows(url):
    return [saga for (saga,) in query(url, f"SELECT saga FROM {TABLE} ORDER BY id")]


class Shop:
    """A service with a `def` saga, and an `async def` saga that waits for an event."""

    def __init__(self, *participants, log=UNREACHABLE_LOG, run=False, service="shop"):
        self.coordinator = Coordinator(
            log, cluster="shop", participants=participants, payload_codec=ReversingCodec()
        )
        self.sagas = sagas = Sagas(self.coordinator, service=service, run=run)
        sagas.context_variable(tenant, str)

        @sagas.saga
        def pay(item: str) -> str:
            return f"paid {item}{tenant.get()}"

        @sagas.saga
        async def approve(item: str) -> str:
            return f"{item} {await sagas.event('answer', str)}"

        self.pay = pay
        self.approve = approve

    def get_api(self, caller):
        return self.sagas if caller.is_async else self.sagas.blocking


def run_worker(url, *saga_ids):
    """Move all rows with a new worker, which must start exactly these sagas; return the results."""

    async def run():
        worker = Shop(PostgreSQL("ledger", url), log="memory:", run=True)
        async with worker.coordinator:
            await until(lambda: not list_rows(url))
            assert {each.id for each in await worker.sagas.list()} == set(saga_ids)
            return [await worker.sagas.handle(each).result() for each in saga_ids]

    with ThreadPoolExecutor(1) as thread:
        return thread.submit(lambda: asyncio.run(run())).result()


async def calls_share_commit_rollback_and_savepoints(caller, url):
    shop = Shop(caller.database)
    api = shop.get_api(caller)
    connection = caller.connection

    async def store(prefix):
        await resolve(shop.pay.with_id(f"{prefix}-def").using(connection).enqueue("chair"))
        await resolve(shop.approve.using(connection).with_id(f"{prefix}-async").start("desk"))
        await resolve(api.send(f"{prefix}-async", "answer", prefix, connection=connection))
        name = f"{prefix}-name"
        await resolve(api.enqueue("pay", {"item": "lamp"}, id=name, connection=connection))

    with suppress(LookupError):
        async with caller.transaction():
            await store("aborted")
            raise LookupError
    async with caller.transaction():
        with suppress(LookupError):
            async with caller.transaction(is_nested=True):
                await store("undone")
                raise LookupError
        async with caller.transaction(is_nested=True):
            await store("kept")
        assert list_rows(url) == []
    results = run_worker(url, "kept-def", "kept-async", "kept-name")
    assert results == ["paid chair", "desk kept", "paid lamp"]


async def call_needs_no_thread_and_encodes_its_context(caller, url):
    shop = Shop(caller.database)
    token = tenant.set(" for acme")
    async with caller.transaction():
        await caller.execute(WRITE)
        threads = set(threading.enumerate())
        handle = await resolve(shop.pay.using(caller.connection).enqueue("chair"))
        assert set(threading.enumerate()) <= threads
    tenant.reset(token)
    ((payload,),) = query(url, f"SELECT payload FROM {TABLE}")
    assert b"chair" not in payload and b"acme" not in payload
    assert run_worker(url, handle.id) == ["paid chair for acme"]


async def invalid_call_raises_at_once_and_leaves_transaction_alone(caller, url):
    shop = Shop(caller.database)
    api = shop.get_api(caller)
    wrong = shop.sagas.blocking if caller.is_async else shop.sagas
    fix = r"Fix: write `await sagas\." if caller.is_async else r"Fix: call sagas\.blocking\."
    connection = caller.connection
    pay = shop.pay.using(connection)
    async with caller.transaction():
        await caller.execute(WRITE)
        for message, call in (
            ("item", lambda: pay.enqueue(5)),
            ("bytes", lambda: pay.enqueue("x" * 100_000)),
            ("time zone", lambda: pay.at("soon").enqueue("chair")),
            ("head start", lambda: pay.ahead(timedelta(days=-1)).enqueue("chair")),
            (r"using\(\.\.\.\)\.enqueue", lambda: pay("chair")),
            (r"using\(\.\.\.\)\.enqueue", lambda: shop.approve.using(connection)("chair")),
            ("invalid arguments", lambda: api.enqueue("pay", {"item": 5}, connection=connection)),
            ("bytes", lambda: api.send("id", "answer", "x" * 100_000, connection=connection)),
            (fix, lambda: wrong.enqueue("pay", {"item": "chair"}, connection=connection)),
            (fix, lambda: wrong.send("id", "answer", connection=connection)),
        ):
            with pytest.raises(TransactionError, match=message):
                call()
    assert (list_rows(url), len(query(url, "TABLE orders"))) == ([], 1)


async def table_that_no_worker_reads_is_refused(caller, url):
    pay = Shop(caller.database).pay.using(caller.connection)
    query(url, f"CREATE SCHEMA tenant; SET search_path = tenant; {CREATE}")
    for path, message in (
        ("tenant, public", r"leads to .*tenant\.syncpoint.*no worker"),
        ("nowhere", f"no table {TABLE}.*schema --apply"),
    ):
        with pytest.raises(ConfigurationError, match=message):
            async with caller.transaction():
                await caller.execute(f"SET LOCAL search_path = {path}")
                await resolve(pay.enqueue("chair"))


async def joined_connection_commits_with_global_transaction(caller, url):
    other = Memory("other")
    shop = Shop(caller.database, other, log="memory:")
    caller.create_coordinator = lambda: shop.coordinator

    async def enqueue(saga_id):
        await resolve(shop.pay.with_id(saga_id).using(caller.connection).enqueue("chair"))

    async def body(saga_id):
        await caller.enlist_driver()
        await enqueue(saga_id)
        with suppress(LookupError):
            async with caller.transaction(is_nested=True):
                await enqueue("undone")
                raise LookupError
        await resolve((other if caller.is_async else other.blocking).put(saga_id, 1))
        if caller.kind in ORM_KINDS:
            await resolve(caller.connection.commit())
        if saga_id == "aborted":
            raise LookupError

    await caller.run_global(lambda: body("prepared"))
    with suppress(LookupError):
        await caller.run_global(lambda: body("aborted"))
    assert run_worker(url, "prepared") == ["paid chair"]


CHECKS = (
    calls_share_commit_rollback_and_savepoints,
    call_needs_no_thread_and_encodes_its_context,
    invalid_call_raises_at_once_and_leaves_transaction_alone,
    table_that_no_worker_reads_is_refused,
    joined_connection_commits_with_global_transaction,
)


async def django_errors_name_the_fix(caller, url):
    from django.db import connection, connections, transaction
    from django.db.models.signals import post_save

    shop = Shop(caller.database)
    with pytest.raises(TransactionError, match=r"outside atomic\(\), so the saga"):
        shop.pay.using(connection).enqueue("chair")
    with transaction.atomic():
        with pytest.raises(ConfigurationError, match=r"pay\.using\(connection\)\.enqueue"):
            shop.pay.enqueue("chair")
        with pytest.raises(ConfigurationError, match=r"send\(\.\.\., connection=connection\)"):
            shop.sagas.blocking.send("id", "answer")

        def receive(**_):
            shop.pay.using(connection).enqueue("chair")

        post_save.connect(receive)
        with pytest.raises(TransactionError, match="signal is for a row in 'lite'"):
            post_save.send(object, using="lite")
    with transaction.atomic("lite"), pytest.raises(ConfigurationError, match="uses sqlite"):
        shop.pay.using(connections["lite"]).enqueue("chair")
    assert list_rows(url) == []


async def blocking_handle_raises_until_the_commit(caller, url):
    from django.db import connection, transaction

    shop = Shop(caller.database, log="memory:", run=True)
    with shop.coordinator.blocking:
        with transaction.atomic():
            handle = shop.approve.using(connection).enqueue("desk")
            with pytest.raises(TransactionError, match="still open"):
                handle.result()
        handle.send("answer", "yes")
        assert handle.result() == "desk yes"


def main(variant, url):
    lite = {"ENGINE": "django.db.backends.sqlite3", "NAME": ":memory:", "OPTIONS": {}}
    configure_django(variant, url, lite=lite)
    from django.db import connection

    from syncpoint.django import participant

    caller = Caller("django", connection, participant(name="ledger"))
    for check in (*CHECKS, django_errors_name_the_fix, blocking_handle_raises_until_the_commit):
        run_blocking(check(caller, reset_database(url)))


if __name__ == "__main__":
    main(*sys.argv[1:])
