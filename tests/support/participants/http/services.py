"""Two in-process services on loopback sockets that share only a decision log.

The shop debits alice in its database and calls `payments`, which credits her in another.
"""

from __future__ import annotations

import threading
from collections.abc import AsyncIterator, Callable, Iterator, Sequence
from contextlib import AsyncExitStack, asynccontextmanager, contextmanager
from functools import cached_property
from pathlib import Path
from typing import Any

import httpx
import uvicorn
from fastapi import FastAPI, Response
from werkzeug.serving import make_server

from syncpoint import Coordinator, Settings
from syncpoint.http import Services, TransactionMiddleware
from syncpoint.postgres import PostgreSQL
from tests.support.servers.postgres import gids, query
from tests.support.waiting import PATIENCE, until, until_blocking

SECRET = "a secret that only these services know"
SETTINGS = Settings(timeout=20, max_timeout=30, retention=90, sweep_interval=0.1)
WAIT_TIMEOUT = PATIENCE
_TAKE = "UPDATE account SET balance = balance - %s WHERE id = 'alice'"


@asynccontextmanager
async def serving(app: Any) -> AsyncIterator[str]:
    """Serve an ASGI application during the block, and yield its URL."""
    config = uvicorn.Config(
        app, port=0, log_level="warning", lifespan="off", interface="asgi3", ws="none"
    )
    config.load()
    server = uvicorn.Server(config)
    server.lifespan = config.lifespan_class(config)
    await server.startup()  # `serve` would take over the signals, and poll for the request to stop
    try:
        yield f"http://127.0.0.1:{server.servers[0].sockets[0].getsockname()[1]}"
    finally:
        server.force_exit = True
        await server.shutdown()


@contextmanager
def serving_wsgi(app: Any, *, threaded: bool = True) -> Iterator[str]:
    """Serve a WSGI application during the block, and yield its URL."""
    server = make_server("127.0.0.1", 0, app, threaded=threaded)
    thread = threading.Thread(target=server.serve_forever, kwargs={"poll_interval": 0.01})
    thread.start()
    try:
        yield f"http://127.0.0.1:{server.port}"
    finally:
        server.shutdown()
        thread.join()


class LossyTransport(httpx.AsyncHTTPTransport):
    """A real transport that drops the responses to the next `lost` requests.

    While `repeats` is set, each request is sent twice, as some proxies do. `second` is the status
    of the second response.
    """

    lost = 0
    repeats = False
    second = 0

    async def handle_async_request(self, request: httpx.Request) -> httpx.Response:
        response = await super().handle_async_request(request)
        if self.repeats:
            again = await super().handle_async_request(request)
            self.second = again.status_code
            await again.aclose()
        if self.lost:
            self.lost -= 1
            await response.aclose()
            raise httpx.ReadError("the answer is lost", request=request)
        return response


class Payments:
    """The called service, with its own database.

    `asked` lists the paths of its requests, and `orders` the bodies of its phase-two requests.
    `before` is awaited at the start of each call.
    """

    def __init__(
        self,
        log: str,
        database: str,
        *others: Services,
        name: str = "ledger",
        secret: str | Sequence[str] = SECRET,
    ) -> None:
        self.ledger = PostgreSQL(name, database, pool_size=4)
        self.coordinator = Coordinator(
            log, cluster="shop", participants=[self.ledger, *others], settings=SETTINGS
        )
        self.asked: list[str] = []
        self.orders: list[bytes] = []
        self.before: Callable[[], Any] | None = None
        self.strip: str = ""
        """A header that the proxy in front of the service strips from responses."""
        self.app = FastAPI()
        self.app.add_middleware(TransactionMiddleware, coordinator=self.coordinator, secret=secret)
        self.app.post("/give")(self.coordinator.transactional(self.give))

    async def give(self, amount: int, who: str = "alice", status: int = 200) -> Response:
        if self.before is not None:
            await self.before()
        conn = await self.ledger.connection()
        await conn.execute("UPDATE account SET balance = balance + %s WHERE id = %s", (amount, who))
        return Response(f"given {amount}", status)

    async def proxy(self, scope: Any, receive: Any, send: Any) -> None:
        """The service as its callers see it."""
        self.asked.append(scope["path"])

        async def passed(message: Any) -> None:
            if message["type"] == "http.response.start":
                dropped = self.strip.lower().encode()
                headers = [header for header in message["headers"] if header[0].lower() != dropped]
                message = {**message, "headers": headers}
            await send(message)

        async def received() -> Any:
            message = await receive()
            if scope["path"].startswith("/."):
                self.orders.append(message.get("body", b""))
            return message

        await self.app(scope, received, passed)


class Shop:
    """The calling service, with the state that tests inspect. `payments` serves `url`."""

    def __init__(
        self,
        log: str,
        databases: tuple[str, str],
        payments: Any,
        url: str,
        secret: str | Sequence[str] = SECRET,
        **options: Any,
    ) -> None:
        self.databases = databases
        self.payments = payments
        self.url = url
        self.accounts = PostgreSQL("accounts", databases[0], pool_size=4)
        self.services = Services("services", url, secret=secret, **options)
        self.coordinator = Coordinator(
            log,
            cluster="shop",
            participants=[self.accounts, self.services],
            settings=SETTINGS,
        )
        self.wire = LossyTransport()
        self.client = httpx.AsyncClient(
            transport=self.services.transport(self.wire), base_url=url, timeout=WAIT_TIMEOUT
        )

    @cached_property
    def blocking_client(self) -> httpx.Client:
        transport = self.services.blocking.transport()
        return httpx.Client(transport=transport, base_url=self.url, timeout=WAIT_TIMEOUT)

    async def take(self, amount: int = 30) -> None:
        conn = await self.accounts.connection()
        await conn.execute(_TAKE, (amount,))

    def take_blocking(self, amount: int) -> None:
        self.accounts.blocking.connection().execute(_TAKE, (amount,))

    async def call(self, amount: int = 30, **more: Any) -> httpx.Response:
        return await self.client.post("/give", params={"amount": amount, **more})

    def balances(self) -> tuple[int, int]:
        here, there = (
            query(url, "SELECT balance FROM account WHERE id = 'alice'")[0][0]
            for url in self.databases
        )
        return int(str(here)), int(str(there))

    def in_doubt(self) -> list[str]:
        return [gid for url in self.databases for gid in gids(url)]

    async def settled(self) -> tuple[int, int]:
        """Wait until no branch is prepared, and return the balances."""
        await until(lambda: not self.in_doubt())
        return self.balances()

    def settled_blocking(self) -> tuple[int, int]:
        until_blocking(lambda: not self.in_doubt())
        return self.balances()


@asynccontextmanager
async def open_shop(
    folder: Path, databases: tuple[str, str], **options: Any
) -> AsyncIterator[Shop]:
    log = f"sqlite:///{folder / 'syncpoint.db'}"
    payments = Payments(log, databases[1])
    async with AsyncExitStack() as stack:
        await stack.enter_async_context(payments.coordinator)
        url = await stack.enter_async_context(serving(payments.proxy))
        shop = Shop(log, databases, payments, url, **options)
        await stack.enter_async_context(shop.coordinator)
        await stack.enter_async_context(shop.client)
        yield shop
