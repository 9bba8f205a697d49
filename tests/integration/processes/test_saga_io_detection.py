"""I/O in a saga function outside a step is detected, whichever module performs it."""

from __future__ import annotations

import asyncio
import gc
import logging
import sqlite3
import subprocess
import threading
import urllib.request
from collections.abc import Awaitable, Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from inspect import iscoroutinefunction
from typing import Any

import httpx
import psycopg
import pytest
import requests
from celery import Celery
from psycopg import sql
from requests import post
from sqlalchemy import create_engine, text
from sqlalchemy.orm import Session, sessionmaker

from syncpoint import ConfigurationError, TransactionError
from syncpoint.saga.core import interventions
from syncpoint.saga.journal.store import intervene
from tests.support.saga.ordering import Order, Shop
from tests.support.waiting import until

provider = ""
"""The URL of a service that records the requests it receives."""

client = httpx.Client()
session = requests.Session()
engine = create_engine("sqlite:////dev/null")
begin = sessionmaker(engine)
queue = Celery(broker="memory://")
logger = logging.getLogger("tests.reaching")


@pytest.fixture
def charged() -> Iterator[list[str]]:
    """The request bodies that the service received."""
    global provider
    heard: list[str] = []

    class Provider(BaseHTTPRequestHandler):
        protocol_version = "HTTP/1.1"

        def do_POST(self) -> None:
            heard.append(self.rfile.read(int(self.headers["Content-Length"])).decode())
            self.send_response(200)
            self.send_header("Content-Length", "0")
            self.end_headers()

        def log_message(self, *_: object) -> None: ...

    server = ThreadingHTTPServer(("127.0.0.1", 0), Provider)
    server.daemon_threads = True
    threading.Thread(target=server.serve_forever, daemon=True).start()
    provider = f"http://127.0.0.1:{server.server_port}/"
    yield heard
    session.close()
    client.close()
    server.shutdown()
    server.server_close()


# Detection at definition time.


def names_a_verb() -> None:
    requests.post("http://provider")


def names_an_imported_verb() -> None:
    post("http://provider")


def names_a_client() -> None:
    client.post("http://provider")


async def names_a_database() -> None:
    await psycopg.AsyncConnection.connect("")


def names_a_session() -> None:
    with Session(engine) as session:
        session.execute(text("SELECT 1"))


def names_a_maker() -> None:
    with begin() as session:
        session.execute(text("SELECT 1"))


def names_a_program() -> None:
    subprocess.run(["true"], check=True)


def imports_a_client() -> None:
    import smtplib as mail

    mail.SMTP("provider")


@pytest.mark.parametrize(
    ("function", "named"),
    [
        (names_a_verb, "requests.post"),
        (names_an_imported_verb, "post"),
        (names_a_client, "client"),
        (names_a_database, "psycopg.AsyncConnection"),
        (names_a_session, "Session"),
        (names_a_maker, "begin"),
        (names_a_program, "subprocess.run"),
        (imports_a_client, "mail.SMTP"),
    ],
)
def test_io_name_in_saga_function_is_rejected(function: Callable[..., Any], named: str) -> None:
    pattern = rf"^{function.__name__}\(\) uses {named}, which belongs in a step: .*@sagas\.step"
    with pytest.raises(ConfigurationError, match=pattern):
        Shop().sagas.saga(function)


def test_io_free_names_of_client_libraries_are_allowed() -> None:
    @Shop().sagas.saga
    async def compose() -> str:
        try:
            return f"{httpx.URL('http://a')} {sql.SQL('SELECT 1')} {text('SELECT 1')}"
        except requests.Timeout, httpx.HTTPError, psycopg.Error, sqlite3.Error:
            return ""


# Detection at run time.


def by_requests() -> None:
    requests.post(provider, data="card")


def by_a_kept_connection() -> None:
    session.post(provider, data="card")


def by_a_client() -> None:
    client.post(provider, content="card")


def by_urllib() -> None:
    urllib.request.urlopen(provider, b"card").close()


def by_psycopg() -> None:
    psycopg.connect("host=127.0.0.1 port=1 connect_timeout=1")


def by_sqlalchemy() -> None:
    with engine.connect():
        pass


def by_a_program() -> None:
    subprocess.run(["true"], check=True)


def by_a_queue() -> None:
    queue.send_task("charge")


def by_a_pool() -> None:
    with ThreadPoolExecutor() as pool:
        pool.submit(by_requests).result()


def in_silence() -> None:
    try:
        by_requests()
    except Exception:
        return


async def by_an_async_client() -> None:
    async with httpx.AsyncClient() as own:
        await own.post(provider, content="card")


IO_FUNCTIONS: dict[str, Callable[[], Any]] = {
    each.__name__: each
    for each in (
        *(by_requests, by_a_kept_connection, by_a_client, by_urllib, by_psycopg, by_sqlalchemy),
        *(by_a_program, by_a_queue, by_a_pool, in_silence, by_an_async_client),
    )
}


async def test_indirect_io_parks_saga(charged: list[str]) -> None:
    shop = Shop()

    @shop.sagas.saga
    async def order(way: str) -> None:
        done = IO_FUNCTIONS[way]()
        if isinstance(done, Awaitable):
            await done

    @shop.sagas.saga
    def plain_order(way: str) -> None:
        IO_FUNCTIONS[way]()

    by_a_kept_connection()
    by_a_client()
    charged.clear()
    async with shop.coordinator:
        for way in IO_FUNCTIONS:
            pattern = rf"order\(\) called \S+\(\) at {__file__}:\d+ (by_|in_).*@sagas\.step"
            with pytest.raises(TransactionError, match=pattern):
                await order(way)
            if not iscoroutinefunction(IO_FUNCTIONS[way]):
                with pytest.raises(TransactionError, match=f"plain_{pattern}"):
                    await asyncio.to_thread(plain_order, way)
    assert not charged
    assert iscoroutinefunction(httpx.AsyncHTTPTransport.handle_async_request), "as mocks ask"


async def test_thread_pool_may_compute_and_outlive_saga(charged: list[str]) -> None:
    shop, may_begin = Shop(), threading.Event()

    def later() -> None:
        may_begin.wait()
        by_requests()

    with ThreadPoolExecutor() as pool:

        @shop.sagas.saga
        async def order() -> int:
            pool.submit(later)
            return sum(pool.map(abs, [-1, 2]))

        async with shop.coordinator:
            assert await order() == 3
            may_begin.set()
    assert charged == ["card"]


async def test_io_is_allowed_in_steps_and_log_handlers(charged: list[str]) -> None:
    shop = Shop()

    class Handler(logging.Handler):
        def emit(self, record: logging.LogRecord) -> None:
            requests.post(provider, data=record.getMessage())

    @shop.sagas.step(harmless=True)
    def pay() -> None:
        by_requests()

    @shop.sagas.step(harmless=True)
    async def pay_too() -> None:
        await by_an_async_client()

    def look() -> str:
        with open(__file__, encoding="utf-8") as file:
            return file.readline()

    @shop.sagas.saga
    async def order() -> None:
        logger.warning("ordered")
        look()
        await pay()
        await pay_too()

    handler = Handler()
    logger.addHandler(handler)
    try:
        async with shop.coordinator:
            await order()
    finally:
        logger.removeHandler(handler)
    assert charged == ["ordered", "card", "card"]


async def test_io_in_finalizer_is_not_attributed_to_saga(charged: list[str]) -> None:
    """For example, a pool's finalizer rolls back a leaked connection."""
    shop = Shop()

    class Lost:
        def __init__(self) -> None:
            self.itself = self

        def __del__(self) -> None:
            by_requests()

    @shop.sagas.saga
    async def order() -> None:
        gc.collect()

    async with shop.coordinator:
        Lost()
        await order()
    assert charged == ["card"]


@pytest.mark.parametrize("held", ["reserve", "ship"])
async def test_running_saga_is_parked_and_resumes_after_fix(charged: list[str], held: str) -> None:
    """Before or after the pivot, the saga resumes where it was once the function is fixed."""
    shop, ways = Shop("memory:under-way-" + held), [lambda: None]

    def fetch() -> None:
        ways[0]()

    place = shop.place_order.function

    @shop.sagas.saga
    async def order(name: str) -> str:
        fetch()
        result: str = await place(Order(name))
        return result

    shop.held[held] = asyncio.Event()
    async with shop.coordinator:
        await order.with_id("order-1").start("ada")
        await until(lambda: held in shop.did)
        shop.sagas._runtime.engine().abort(TransactionError("crash"))
    ways[0] = by_requests
    shop.held[held].set()
    async with shop.coordinator:
        handle = await order.with_id("order-1").start("ada")
        with pytest.raises(TransactionError, match=r"parked, order\(\) called requests\.api\.post"):
            await handle.result()
        assert "release" not in shop.did and not charged
        ways[0] = lambda: None
        await intervene(
            shop.sagas._runtime.engine().journal,
            "order-1",
            lambda state: interventions.resume(state, "eve", "mended"),
        )
        assert await handle.result() == "receipt for 1.5 kg"
    assert "release" not in shop.did
