"""Propagate transactions across services that call each other over HTTP.

Supported are FastAPI from 0.123.6, Starlette from 0.50, Flask from 3.1, Django from 6.1.3, httpx
from 0.28, requests from 2.32.3 and aiohttp from 3.14.4.

A called service holds no session between its response and the decision. The caller sends the
decision in one more request; if that fails, the service reads it from the log. A service waits for
a lock for half of the remaining time, so that its error can still name the lock. Before a repeated
call, it rolls back the work of the lost one.

A response without votes aborts the transaction. The caller gets `TransactionAborted` after a GET,
or if the service confirms that the transaction reached it. Otherwise the service may have committed
on its own, so the caller gets `OutcomeUnknown` and does not retry.
"""

from __future__ import annotations

from syncpoint.coordinator.errors import requires_extra

with requires_extra("http"):
    from .asgi import TransactionMiddleware
    from .handler import declare_calls_independent
    from .participant import Services
    from .wsgi import WSGITransactionMiddleware

__all__ = [
    "Services",
    "TransactionMiddleware",
    "WSGITransactionMiddleware",
    "declare_calls_independent",
]
