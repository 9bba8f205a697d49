"""Propagate transactions across services that call each other over HTTP."""

from __future__ import annotations

from syncpoint.coordinator.extras import requires_extra

with requires_extra("http"):
    from syncpoint.participants.http.asgi import TransactionMiddleware
    from syncpoint.participants.http.participant import Services
    from syncpoint.participants.http.wsgi import WSGITransactionMiddleware

__all__ = ["Services", "TransactionMiddleware", "WSGITransactionMiddleware"]
