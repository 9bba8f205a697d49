"""Django's ORM beside a participant with a URL of its own: `python -m … URL OTHER_URL WHEN`.

`WHEN` is `early` if Django has connected before the coordinator opens, or `late` if it is imported
afterwards. Django is configured once in a process, so this is a program.
"""

from __future__ import annotations

import asyncio
import gc
import sys
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager, nullcontext, suppress
from contextvars import copy_context
from functools import partial
from typing import Any
from urllib.parse import urlsplit

import pymysql
import pytest

from syncpoint import Coordinator, TransactionAborted, TransactionError
from syncpoint.mysql import MySQL
from syncpoint.postgres import PostgreSQL

TAKE = "UPDATE account SET balance = balance - 1 WHERE id = 'alice'"
FIX = r"syncpoint\.django\.participant\('default'\)"


def configure(url: str, other_url: str) -> None:
    import django
    from django.conf import settings

    def describe(address: str) -> dict[str, object]:
        parts = urlsplit(address)
        return {
            "ENGINE": f"django.db.backends.{parts.scheme}",
            "NAME": parts.path[1:],
            "USER": parts.username,
            "PASSWORD": parts.password or "",
            "HOST": parts.hostname,
            "PORT": parts.port,
        }

    pymysql.install_as_MySQLdb()
    databases = {"default": describe(url), "second": describe(url), "other": describe(other_url)}
    cache = {"BACKEND": "django.core.cache.backends.db.DatabaseCache", "LOCATION": "page_cache"}
    settings.configure(DATABASES=databases, CACHES={"default": cache})
    django.setup()


def execute(statement: str, alias: str = "default") -> Any:
    from django.db import connections

    with connections[alias].cursor() as cursor:
        cursor.execute(statement)
        return cursor.description and cursor.fetchall()[0][0]


def read_balance(alias: str = "default") -> Any:
    return execute("SELECT balance FROM account WHERE id = 'alice'", alias)


def assert_refused(coordinator: Coordinator, write: Callable[[], object]) -> None:
    """The write raises, and aborts the transaction even if the error is caught."""
    with (
        pytest.raises(TransactionAborted, match=FIX),
        coordinator.blocking.transaction(),
        pytest.raises(TransactionError, match=FIX),
    ):
        write()
    assert read_balance() == 100


def check_writes(coordinator: Coordinator, thread: ThreadPoolExecutor) -> None:
    from django.db import connection, transaction

    for statement in (TAKE, f"/* traced */ {TAKE}", "SELECT take()"):
        write = partial(execute, statement)
        assert_refused(coordinator, write)
        assert_refused(coordinator, transaction.atomic(write))
        assert_refused(coordinator, lambda w=write: thread.submit(copy_context().run, w).result())
    assert_refused(coordinator, lambda: connection.cursor().callproc("take"))
    assert_refused(coordinator, lambda: connection.cursor().executemany(TAKE, [()]))
    if connection.vendor == "postgresql":
        assert_refused(coordinator, lambda: connection.cursor().copy("COPY account FROM STDIN"))
    with (
        pytest.raises(TransactionAborted),
        coordinator.blocking.transaction(),
        transaction.atomic(),
        suppress(TransactionError),
    ):
        execute("SELECT take()")


def check_thread_after_the_end(coordinator: Coordinator) -> None:
    with suppress(KeyError), coordinator.blocking.transaction():
        aborted = copy_context()
        raise KeyError
    with coordinator.blocking.transaction():
        committed = copy_context()
    for statement in (TAKE, "SELECT take()"):
        with pytest.raises(TransactionError, match="has aborted, and this task or thread"):
            aborted.run(execute, statement)
        assert aborted.run(read_balance) == 100
    committed.run(execute, TAKE)
    assert read_balance() == 99
    execute("UPDATE account SET balance = 100")


def check_database_cache(coordinator: Coordinator, shop: PostgreSQL | MySQL) -> None:
    from django.core.cache import cache
    from django.core.management import call_command

    call_command("createcachetable")
    for block in (coordinator.blocking.transaction(), coordinator.blocking.snapshot(shop)):
        cache.set("expired", 1, timeout=-10)
        with block:
            assert cache.get("expired") is None  # deletes its row
            cache.set("rate", 2)
            assert cache.get("rate") == 2
    execute("DROP TABLE page_cache")


async def check_asynchronous_write(coordinator: Coordinator) -> None:
    from asgiref.sync import sync_to_async

    async with coordinator:
        with pytest.raises(TransactionError, match=FIX):
            async with coordinator.transaction():
                await sync_to_async(execute)(TAKE)


def check_correct_work(coordinator: Coordinator, shop: PostgreSQL | MySQL) -> None:
    from django.db import DatabaseError, connection, transaction

    with coordinator.blocking.transaction() as outer:
        for block in (nullcontext(), transaction.atomic()):
            with block:
                assert execute("SELECT upper(id) FROM account ORDER BY id FOR UPDATE") == "ALICE"
        with pytest.raises(DatabaseError):
            execute("SELECT missing()")
        assert connection.get_autocommit()
        if connection.vendor == "postgresql":
            with connection.cursor().copy("COPY (SELECT 1 FROM account) TO STDOUT") as copy:
                assert list(copy.rows())
            with connection.chunked_cursor() as cursor:
                cursor.execute("SELECT upper(id) FROM account ORDER BY id")
                assert cursor.fetchone() == ("ALICE",)
        execute(TAKE, "other")
        execute("SELECT take()", "other")
        coordinator.transactional(propagation="not_supported")(execute)(TAKE)
        outer.after_end(lambda _: execute(TAKE))
    assert (read_balance(), read_balance("other")) == (98, 98)
    for fails in (True, False):
        with suppress(KeyError), coordinator.blocking.transaction():
            shop.blocking.enlist(connection)
            execute(TAKE)
            if fails:
                raise KeyError
    assert read_balance() == 97
    execute("UPDATE account SET balance = 100")


def check_snapshot(coordinator: Coordinator, shop: PostgreSQL | MySQL) -> None:
    with coordinator.blocking.snapshot(shop):
        with pytest.raises(TransactionError, match=f"outside the snapshot.*{FIX}"):
            read_balance()
        assert read_balance("other") == 98
    assert read_balance() == 100
    check_snapshot_of_dependency(coordinator, shop)


def check_snapshot_of_dependency(coordinator: Coordinator, shop: PostgreSQL | MySQL) -> None:
    from fastapi.concurrency import contextmanager_in_threadpool, run_in_threadpool

    @contextmanager
    def dependency() -> Iterator[int]:
        with coordinator.blocking.snapshot(shop):
            yield read_balance("other")

    async def request() -> None:
        with ThreadPoolExecutor(1) as thread:  # the dependency's thread may read the snapshot
            async with contextmanager_in_threadpool(dependency()):
                with pytest.raises(TransactionError, match="snapshot of a `def` dependency"):
                    thread.submit(copy_context().run, read_balance).result()
        await run_in_threadpool(read_balance)

    asyncio.run(request())


def check_second_alias() -> None:
    from syncpoint.django import participant

    shop = participant("default")
    coordinator = Coordinator("memory:alias", cluster="shop", participants=[shop])
    with coordinator.blocking:
        with (
            coordinator.blocking.transaction(),
            coordinator.blocking.transaction(propagation="requires_new"),
        ):
            execute(TAKE, "second")
        check_snapshot_of_dependency(coordinator, shop)
    assert read_balance() == 99


def prepare_first_writes() -> list[Callable[[], object]]:
    """Return writes that are each the next use of a connection that is already open."""
    from django.db import connections

    first, second, third = (connections.create_connection("default") for _ in range(3))
    third.ensure_connection()
    return [
        partial(first.cursor().execute, TAKE),
        partial(second.cursor().executemany, TAKE, [()]),
        lambda: third.cursor().callproc("take"),
    ]


def main(url: str, other_url: str, when: str) -> None:
    shop = (MySQL if url.startswith("mysql") else PostgreSQL)("shop", url)
    coordinator = Coordinator("memory:", cluster="shop", participants=[shop])
    with ThreadPoolExecutor(1) as thread:
        first_writes = []
        if when == "early":
            configure(url, other_url)
            assert read_balance() == thread.submit(read_balance).result() == 100
            first_writes = prepare_first_writes()
            gc.freeze()  # as a preloading server does; `gc` no longer lists these connections
        with coordinator.blocking:
            if when == "late":
                assert "django" not in sys.modules
                configure(url, other_url)
            for write in first_writes:
                assert_refused(coordinator, write)
            check_writes(coordinator, thread)
            check_correct_work(coordinator, shop)
            assert_refused(coordinator, partial(execute, TAKE))  # its enlistment has ended
            check_snapshot(coordinator, shop)
            check_database_cache(coordinator, shop)
            check_thread_after_the_end(coordinator)
    asyncio.run(check_asynchronous_write(coordinator))
    check_second_alias()


if __name__ == "__main__":
    main(*sys.argv[1:])
