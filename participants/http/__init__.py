"""Propagate transactions across services that call each other over HTTP."""

from __future__ import annotations

from syncpoint.coordinator.extras import requires_extra

with requires_extra("http"):
    from .asgi import TransactionMiddleware
    from .participant import Services
    from .wsgi import WSGITransactionMiddleware

__all__ = ["Services", "TransactionMiddleware", "WSGITransactionMiddleware"]
