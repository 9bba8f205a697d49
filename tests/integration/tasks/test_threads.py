"""Threads that outlive an abort in Django, and in a service that is called through WSGI."""

from __future__ import annotations

import asyncio
import contextvars
import subprocess
import sys
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress

import httpx
import pytest

from syncpoint import Coordinator, TransactionAborted, TransactionError
from syncpoint.http import Services, WSGITransactionMiddleware
from tests.integration.tasks.shop import open_shop
from tests.support.participants.http.services import SECRET, serving_wsgi
from tests.support.servers.postgres import new_database, query
from tests.support.waiting import PATIENCE


def test_django_refuses_threads_after_an_abort(postgres_server):
    url = new_database(postgres_server)
    query(url, "CREATE TABLE note (text text)")
    command = [sys.executable, "-m", "tests.integration.tasks.django_threads", url]
    subprocess.run(command, check=True, timeout=PATIENCE)
    stored = [text for (text,) in query(url, "SELECT text FROM note ORDER BY text")]
    assert stored == ["after"]


async def test_wsgi_service_refuses_a_thread_that_has_written(postgres_server):
    has_written = threading.Event()
    has_answered = threading.Event()
    threads = []

    def write_twice():
        shop.write_in_sync_session("early")
        has_written.set()
        has_answered.wait(PATIENCE)
        shop.write_in_sync_session("late")

    def app(environ, start_response):
        threads.append(pool.submit(contextvars.copy_context().run, write_twice))
        has_written.wait(PATIENCE)
        start_response("422 Unprocessable Content", [])
        return []

    async with open_shop(postgres_server) as shop:
        service = WSGITransactionMiddleware(app, coordinator=shop.coordinator, secret=SECRET)
        with ThreadPoolExecutor(1) as pool, serving_wsgi(service) as url:
            services = Services("wsgi", [url], secret=SECRET)
            caller = Coordinator(shop.urls["main"], cluster="shop", participants=[services])
            async with caller, httpx.AsyncClient(transport=services.transport()) as client:
                with suppress(TransactionAborted):
                    async with caller.transaction():
                        await client.post(url)
            has_answered.set()
            with pytest.raises(TransactionError, match="had written in it"):
                await asyncio.wrap_future(threads[0])
        assert await shop.count() == {}
