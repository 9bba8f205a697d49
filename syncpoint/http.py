"""Transactions across HTTP services. Requires the `http`, `requests` or `aiohttp` extra.

The caller uses the `Services` participant. The called service installs `TransactionMiddleware`
(ASGI) or `WSGITransactionMiddleware`.
"""

from __future__ import annotations

from syncpoint.participants.http import (
    Services,
    TransactionMiddleware,
    WSGITransactionMiddleware,
    declare_calls_independent,
)

__all__ = [
    "Services",
    "TransactionMiddleware",
    "WSGITransactionMiddleware",
    "declare_calls_independent",
]
