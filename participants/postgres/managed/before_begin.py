"""What a user sees of a connection while its BEGIN is deferred.

A statement sent directly through libpq does not pass through `wait`, and would commit on its own.
So BEGIN is sent before code outside psycopg and Syncpoint receives `pgconn`. The caller has to be
inspected, because psycopg reads the same attribute, and its C extension does not accept a wrapper.
Sending BEGIN for psycopg's reads too would block the event loop in `executemany` or `as_string`.
"""

from __future__ import annotations

import sys
from typing import TYPE_CHECKING, Any

from psycopg import ConnectionInfo
from psycopg.pq import PipelineStatus, TransactionStatus


def _is_read_by_user() -> bool:
    """Return True unless the caller's caller is psycopg or Syncpoint, acting for itself."""
    frame = sys._getframe(2)
    is_internal = frame.f_globals.get("__name__", "").startswith(("psycopg.", "syncpoint."))
    return not is_internal or frame.f_code.co_name == "__getattr__"  # a facade forwards the read


class PGconnBeforeBegin:
    """`pgconn` of a managed connection, which its instance attribute hides at all other times."""

    def __get__(self, managed: Any, owner: type) -> Any:
        if managed is None:
            return self
        if _is_read_by_user():
            managed.begin_blocking()
        return managed._session.pgconn


class InfoBeforeBegin(ConnectionInfo):
    """Connection information that shows an open transaction, and whose `pgconn` sends BEGIN."""

    def __init__(self, managed: Any) -> None:
        self._managed = managed

    if not TYPE_CHECKING:

        @property
        def pgconn(self):
            if _is_read_by_user():
                self._managed.begin_blocking()
            return self._managed.pgconn

    @property
    def pipeline_status(self) -> PipelineStatus:
        return super().pipeline_status if self._managed.has_begun else PipelineStatus.OFF

    @property
    def transaction_status(self) -> TransactionStatus:
        status = super().transaction_status
        return TransactionStatus.INTRANS if status == TransactionStatus.IDLE else status
