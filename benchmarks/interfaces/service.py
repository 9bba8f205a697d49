"""An update, and HTTP calls that each insert a row in another process and database.

The plain side makes the same calls, and each of them commits alone.
"""

from __future__ import annotations

import multiprocessing
import secrets
import socket
from collections.abc import AsyncIterator, Iterator
from contextlib import asynccontextmanager, contextmanager

import httpx
import psycopg
import uvicorn
from starlette.applications import Starlette
from starlette.middleware import Middleware
from starlette.requests import Request
from starlette.responses import Response
from starlette.routing import Route

from benchmarks.interfaces.comparison import UPDATE, Comparison, compare_calls, opened
from syncpoint import Coordinator
from syncpoint.http import Services, TransactionMiddleware
from syncpoint.postgres import PostgreSQL

INSERT = "INSERT INTO note (body) VALUES (%s)"
START_SECONDS = 60.0


def serve(listener: socket.socket, log: str, url: str, secret: str) -> None:
    stock = PostgreSQL("stock", url)
    coordinator = Coordinator(log, cluster="shop", participants=[stock])

    @asynccontextmanager
    async def lifespan(_: Starlette) -> AsyncIterator[dict[str, object]]:
        async with coordinator, await psycopg.AsyncConnection.connect(url) as connection:
            yield {"connection": connection}

    async def plain(request: Request) -> Response:
        await request.state.connection.execute(INSERT, [(await request.body()).decode()])
        await request.state.connection.commit()
        return Response()

    @coordinator.transactional(propagation="mandatory")
    async def joined(request: Request) -> Response:
        connection = await stock.connection()
        await connection.execute(INSERT, [(await request.body()).decode()])
        return Response()

    app = Starlette(
        routes=[
            Route("/plain", plain, methods=["POST"]),
            Route("/joined", joined, methods=["POST"]),
        ],
        middleware=[Middleware(TransactionMiddleware, coordinator=coordinator, secret=secret)],
        lifespan=lifespan,
    )
    uvicorn.Server(uvicorn.Config(app, log_level="warning")).run([listener])


@contextmanager
def running_service(log: str, url: str, secret: str) -> Iterator[str]:
    """Yield the URL of the called service."""
    with socket.create_server(("127.0.0.1", 0)) as listener:
        listener.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        process = multiprocessing.Process(target=serve, args=(listener, log, url, secret))
        process.start()
        try:
            yield f"http://127.0.0.1:{listener.getsockname()[1]}"
        finally:
            process.terminate()
            process.join()


@contextmanager
def set_up(url: str, called_url: str) -> Iterator[list[Comparison]]:
    secret = secrets.token_hex(32)
    with running_service(url, called_url, secret) as service:
        orders = PostgreSQL("orders", url)
        services = Services("services", [service], secret=secret)
        coordinator = Coordinator(url, cluster="shop", participants=[orders, services])

        def plain(calls: int, body: str) -> None:
            connection.execute(UPDATE, [0])
            for _ in range(calls):
                plain_client.post("/plain", content=body).raise_for_status()
            connection.commit()

        @coordinator.transactional
        def atomic(calls: int, body: str) -> None:
            orders.blocking.connection().execute(UPDATE, [0])
            for _ in range(calls):
                client.post("/joined", content=body).raise_for_status()

        with (
            psycopg.connect(url) as connection,
            httpx.Client(base_url=service, timeout=START_SECONDS) as plain_client,
            httpx.Client(base_url=service, transport=services.blocking.transport()) as client,
            opened(coordinator),
        ):
            yield [
                compare_calls("one call", plain, atomic, 1, "chair"),
                compare_calls("twenty calls", plain, atomic, 20, "chair"),
                compare_calls("one call of 1 MB", plain, atomic, 1, secrets.token_hex(500_000)),
            ]
