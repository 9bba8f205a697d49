"""The demo's saga scenario: one order is compensated, and another is resumed after a crash."""

from __future__ import annotations

import asyncio
import threading
import time
from collections.abc import Iterator
from contextlib import contextmanager
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path

import msgspec
import psycopg

from syncpoint._demo.apps.order import DECLINED_CARD, CardDeclined, build_service
from syncpoint._demo.environment import DemoEnvironment
from syncpoint._demo.kill import kill_at
from syncpoint._demo.output import DemoReporter
from syncpoint.coordinator.errors import SagaCompensated


class PaymentServer(ThreadingHTTPServer):
    """Payment server on a free local port. `statuses` maps idempotency keys to HTTP statuses.

    It has no transactions. `POST /` with a card and an `Idempotency-Key` charges the card at most
    once: the response, even a decline, is stored under the key. A plain saga step needs nothing
    more from a service.
    """

    daemon_threads = True

    def __init__(self) -> None:
        super().__init__(("127.0.0.1", 0), _PaymentHandler)
        self.statuses: dict[str, int] = {}
        self.requests = 0
        self.lock = threading.Lock()

    @property
    def url(self) -> str:
        return f"http://127.0.0.1:{self.server_port}"

    @property
    def charged(self) -> int:
        """The number of successful payments."""
        return list(self.statuses.values()).count(201)


class _PaymentHandler(BaseHTTPRequestHandler):
    server: PaymentServer

    def do_POST(self) -> None:
        card = self.rfile.read(int(self.headers["Content-Length"])).decode()
        with self.server.lock:
            self.server.requests += 1
            status = 402 if card == DECLINED_CARD else 201
            status = self.server.statuses.setdefault(self.headers["Idempotency-Key"], status)
        self.send_response(status)
        self.send_header("Content-Length", "0")
        self.end_headers()

    def log_message(self, format: str, *args: object) -> None:
        """Suppress the access log."""


@contextmanager
def payment_service() -> Iterator[PaymentServer]:
    """Run the payment server for the duration of the block."""
    with PaymentServer() as service:
        thread = threading.Thread(target=service.serve_forever, kwargs={"poll_interval": 0.05})
        thread.start()
        try:
            yield service
        finally:
            service.shutdown()
            thread.join()


INITIAL_STOCK = 100


class OrderCounts(msgspec.Struct):
    """The counts that the three services have recorded."""

    stock: int
    payments: int
    deliveries: int

    def __str__(self) -> str:
        return f"stock {self.stock}, payments {self.payments}, deliveries {self.deliveries}"


def run_saga_scenario(reporter: DemoReporter, env: DemoEnvironment, config: Path) -> None:
    """Run both orders. Raise `UnexpectedResult` if the counts are wrong."""
    reporter.paragraph(
        """The stock is in one database, deliveries are in another, and payments belong to another
        company's HTTP service, which cannot prepare. So it is a saga: its steps can be
        undone."""
    )
    create_order_tables(env, INITIAL_STOCK)
    with payment_service() as payments:
        _run_declined_order(reporter, env, config, payments)
        _run_killed_order(reporter, env, config, payments)


def create_order_tables(env: DemoEnvironment, pieces: int) -> None:
    """Create the stock with `pieces` items, and the table of deliveries."""
    with psycopg.connect(env.accounts.url) as connection:
        connection.execute(
            "CREATE TABLE stock (pieces integer CONSTRAINT in_stock CHECK (pieces >= 0))"
        )
        connection.execute("INSERT INTO stock VALUES (%s)", (pieces,))
    with psycopg.connect(env.ledger.url) as connection:
        connection.execute("CREATE TABLE delivery (order_id text PRIMARY KEY)")


def _run_declined_order(
    reporter: DemoReporter, env: DemoEnvironment, config: Path, payments: PaymentServer
) -> None:
    raised, _ = asyncio.run(_place_order(config, payments, "order-1", DECLINED_CARD))
    reporter.expect(
        isinstance(raised, SagaCompensated) and isinstance(raised.__cause__, CardDeclined),
        f"the order with the declined card resulted in {raised!r}",
    )
    reporter.failure("The card is declined after an item has been reserved.")
    counts = _read_counts(env, payments)
    reporter.expect(
        counts == OrderCounts(INITIAL_STOCK, 0, 0), f"the order was not fully compensated: {counts}"
    )
    reporter.success(f"It was put back, and the caller got the reason: {counts}.")


def _run_killed_order(
    reporter: DemoReporter, env: DemoEnvironment, config: Path, payments: PaymentServer
) -> None:
    kill_at("syncpoint._demo.apps.order", str(config), payments.url, "order-2", "valid")
    counts = _read_counts(env, payments)
    reporter.expect(
        counts == OrderCounts(INITIAL_STOCK - 1, 1, 0),
        f"it was killed at the wrong point: {counts}",
    )
    reporter.failure(f"The next one is killed with kill -9 right after the payment: {counts}.")
    requests_before = payments.requests
    receipt, seconds = asyncio.run(_place_order(config, payments, "order-2", "valid"))
    counts = _read_counts(env, payments)
    reporter.expect(
        (receipt, counts) == ("receipt for order-2", OrderCounts(INITIAL_STOCK - 1, 1, 1)),
        f"the other process returned {receipt!r}: {counts}",
    )
    reporter.expect(payments.requests == requests_before + 1, "the payment was not retried")
    reporter.success(
        f"Another process finished it in {seconds:.1f} s: {counts}. It retried the payment with "
        "the same idempotency key, so the card was charged once."
    )


async def _place_order(
    config: Path, payments: PaymentServer, order: str, card: str
) -> tuple[object, float]:
    """Place or resume an order; return its result or exception, and the elapsed seconds."""
    coordinator, place_order = build_service(config, payments.url)
    async with coordinator:
        started = time.monotonic()
        try:
            outcome: object = await place_order.with_id(order)(order, card)
        except SagaCompensated as error:
            outcome = error
        return outcome, time.monotonic() - started


def _read_counts(env: DemoEnvironment, payments: PaymentServer) -> OrderCounts:
    with psycopg.connect(env.accounts.url) as connection:
        pieces = connection.execute("SELECT pieces FROM stock").fetchone()
    with psycopg.connect(env.ledger.url) as connection:
        deliveries = connection.execute("SELECT count(*) FROM delivery").fetchone()
    assert pieces is not None and deliveries is not None
    return OrderCounts(pieces[0], payments.charged, deliveries[0])
