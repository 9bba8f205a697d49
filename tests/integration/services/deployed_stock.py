"""A stock service for uvicorn and gunicorn. Each worker reports its held resources."""

from __future__ import annotations

import asyncio
import json
import os
from contextlib import ExitStack, asynccontextmanager
from pathlib import Path

from fastapi import FastAPI
from flask import Flask

from syncpoint import Coordinator
from syncpoint.http import TransactionMiddleware, WSGITransactionMiddleware
from syncpoint.mysql import MySQL
from syncpoint.postgres import PostgreSQL
from tests.support.held_resources import list_held, tracking
from tests.support.participants.http.services import SECRET

POOL_SIZE = 4
SELL = "UPDATE item SET sold = sold + 1 WHERE id = %s"

_worker_lifetime = ExitStack()


def create_stock():
    _worker_lifetime.enter_context(tracking())
    url = os.environ["STOCK_URL"]
    adapter = PostgreSQL if url.startswith("postgres") else MySQL
    stock = adapter("stock", url, pool_size=POOL_SIZE)
    return stock, Coordinator(os.environ["SYNCPOINT_LOG"], cluster="shop", participants=[stock])


async def serve_held_resources(coordinator):
    """Listen on a port of this worker's own, since one worker may accept all shared connections."""

    def report(reader, writer):
        writer.write(json.dumps(list_held(coordinator)).encode())
        writer.close()

    server = await asyncio.start_server(report, "127.0.0.1")
    port = server.sockets[0].getsockname()[1]
    await asyncio.to_thread(Path(os.environ["PORTS_DIRECTORY"], f"{port}.port").touch)


def create_asgi():
    stock, coordinator = create_stock()

    @asynccontextmanager
    async def lifespan(app):
        async with coordinator:
            await serve_held_resources(coordinator)
            yield

    app = FastAPI(lifespan=lifespan)
    app.add_middleware(TransactionMiddleware, coordinator=coordinator, secret=SECRET)

    @app.post("/sell/{item}")
    @coordinator.transactional(propagation="mandatory")
    async def sell(item: int):
        async with (await stock.connection()).cursor() as cursor:
            await cursor.execute(SELL, (item,))

    return app


def create_wsgi():
    stock, coordinator = create_stock()
    coordinator.blocking.open()
    loop = coordinator._engine.loop
    asyncio.run_coroutine_threadsafe(serve_held_resources(coordinator), loop).result()
    app = Flask(__name__)
    app.wsgi_app = WSGITransactionMiddleware(app.wsgi_app, coordinator=coordinator, secret=SECRET)

    @app.post("/sell/<int:item>")
    @coordinator.transactional(propagation="mandatory")
    def sell(item):
        with stock.blocking.connection().cursor() as cursor:
            cursor.execute(SELL, (item,))
        return ""

    return app
