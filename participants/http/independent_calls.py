"""`declare_calls_independent`: let an endpoint read tables that earlier calls have written."""

from __future__ import annotations

from syncpoint.coordinator.transaction.context import current
from syncpoint.coordinator.transaction.remote import CalleeTransaction


def declare_calls_independent() -> None:
    """Declare that the running endpoint need not see the writes of its transaction's earlier calls.

    Each call has its own database transaction. By default, the caller's transaction aborts if a
    call reads a table that an earlier call has written. Call this function in an endpoint whose
    reads do not depend on those writes, for example because each call reads only its own row.

    The declaration covers the current request, but not the services that it calls in turn. It has
    no effect in a request that has not joined a caller's transaction.
    """
    if isinstance(transaction := current(), CalleeTransaction):
        transaction.tables.is_independent = True
