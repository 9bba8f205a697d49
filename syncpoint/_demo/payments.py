"""The demo's payment service: a small HTTP server without transactions.

`POST /` with a card and an `Idempotency-Key` charges the card at most once: the response, even a
decline, is stored under the key. A plain saga step needs nothing more from a service.
"""

from __future__ import annotations

import threading
from collections.abc import Iterator
from contextlib import contextmanager
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer

DECLINED_CARD = "expired"


class PaymentServer(ThreadingHTTPServer):
    """Payment server on a free local port. `statuses` maps idempotency keys to HTTP statuses."""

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
