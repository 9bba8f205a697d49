"""Make the database work of a long running action, and each of its callbacks, commit only once.

HTTP requests can be repeated, and a compensation can arrive before the work that it should undo.
`barrier` detects both with a table in the service's own database. The transaction that does the
work also writes a row for its participant and action. A callback that finds no row has nothing to
do, and inserts one that rejects late work.

Rows whose `action` has a suffix after `#` are *receipts* in the state `done`: one for each block
that has committed, and one with an empty suffix which says that the action's blocks have receipts.
A receipt that ends in `:irregular` names, in its state, a request that continued after a rollback.
An old action may have done its work without any receipt.
"""

from __future__ import annotations

import hashlib
from contextlib import AsyncExitStack, suppress
from types import TracebackType
from typing import Any

from syncpoint.coordinator.errors import ConfigurationError
from syncpoint.coordinator.stores.postgresql.ddl import ADMIN_FIX

from .. import lra_table
from ..local.adapters import adapt_async, adapt_blocking, is_connection
from ..local.connections import LocalConnection, reject_commit, run_blocking
from .context import (
    ActionRefused,
    PossibleDuplicate,
    RequestState,
    current_context,
    current_request,
)

TABLE = lra_table.CREATE
"""DDL of the barrier table, for your migrations. Rows are deleted 30 days after their action."""

_INSERT = """\
INSERT INTO syncpoint_lra (participant, action, state) VALUES (%s, %s, %s)
ON CONFLICT DO NOTHING RETURNING state"""
_READ = "SELECT state FROM syncpoint_lra WHERE participant = %s AND action = %s FOR UPDATE"
# After 30 days the receipts may have been deleted.
_LACKS_RECEIPTS = """\
SELECT state FROM syncpoint_lra AS work
 WHERE participant = %s AND action = %s AND changed_at >= now() - interval '30 days'
   AND NOT EXISTS (SELECT FROM syncpoint_lra
                    WHERE participant = work.participant AND action = work.action || '#')"""
_END = """\
UPDATE syncpoint_lra SET state = %s, changed_at = now() WHERE participant = %s AND action = %s"""
_CLEAN = """\
DELETE FROM syncpoint_lra WHERE ctid = ANY (ARRAY(
    SELECT ctid FROM syncpoint_lra
     WHERE state <> 'open' AND changed_at < now() - interval '30 days'
     LIMIT 10 FOR UPDATE SKIP LOCKED))"""
_STATES = {"complete": "completed", "compensate": "compensated"}


class AlreadyApplied(BaseException):
    """Exits a callback whose work an earlier call has already committed.

    It derives from `BaseException`, so that the callback's `except Exception` does not catch it.
    """


class _ForceRollback(Exception):
    """Passed to the driver to roll back a block that raised nothing."""


class LRABarrier:
    """Context manager returned by `barrier`."""

    def __init__(self, connection: Any, key: str | None = None) -> None:
        context = current_context()
        if context is None or context.participant is None:
            raise ConfigurationError(
                "barrier() belongs to a long running action: call it in an endpoint with "
                "@PARTICIPANT.action, or in a function that completes or compensates"
            )
        if not is_connection(connection):
            raise ConfigurationError(
                "barrier() takes a connection of psycopg, asyncpg or psycopg2, or a SQLAlchemy "
                f"connection or session, not {type(connection).__name__}"
            )
        if key is not None and (context.task != "work" or not isinstance(key, str) or not key):
            raise ConfigurationError(
                f"the key of barrier() is {key!r:.80}: give a non-empty string, and only for "
                "work; a callback runs once per action"
            )
        self._connection = connection
        self._key = key
        self._task = context.task
        self._row = (context.participant.name, context.action.id.partition("?")[0])
        self._request = current_request.get()
        self._number: int | None = None
        self._commits_block = True
        self._stack: Any = None

    async def __aenter__(self) -> bool:
        return await self._enter(adapt_async(self._connection, "barrier()"))

    async def __aexit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        traceback: TracebackType | None,
    ) -> bool:
        has_committed = False
        try:
            is_suppressed: bool = await self._stack.__aexit__(kind, error, traceback)
            has_committed = error is None or not self._commits_block
            return is_suppressed
        finally:
            if not has_committed:
                self._release_number()

    def __enter__(self) -> bool:
        return run_blocking(self._enter(adapt_blocking(self._connection, "barrier()")))

    def __exit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        traceback: TracebackType | None,
    ) -> bool:
        return run_blocking(self.__aexit__(kind, error, traceback))

    async def _enter(self, local: LocalConnection) -> bool:
        self._local = local
        is_outermost = local.is_idle
        try:
            async with AsyncExitStack() as stack:
                await stack.enter_async_context(local.transaction())
                self._commits_block = await self._decide()
                if self._runs_block(is_outermost):
                    await stack.enter_async_context(reject_commit(local))
                    if not self._commits_block:
                        # A savepoint undoes the block, but keeps the barrier's own rows.
                        stack.enter_context(suppress(Exception))
                        await stack.enter_async_context(local.transaction())
                        stack.push(_force_rollback)
                    self._stack = stack.pop_all()
                    return self._commits_block
        except BaseException as error:
            _add_setup_note(error)
            self._release_number()
            raise
        raise AlreadyApplied

    def _runs_block(self, is_outermost: bool) -> bool:
        """Return whether to enter the block, if only to roll it back.

        An endpoint must still make its other calls and its response. A callback is left by an
        exception, unless that would roll back the barrier's row with an enclosing transaction.
        """
        return self._commits_block or self._task == "work" or not is_outermost

    async def _fetch_state(self, query: str, *parameters: str) -> str | None:
        row = await self._local.fetch_row(query, parameters)
        return None if row is None else str(row[0])

    async def _decide(self) -> bool:
        """Write the barrier's rows, and return whether the block is to be committed."""
        if self._task == "work":
            return await self._decide_work()
        if self._task == "after":
            return await self._insert_receipt("after")
        await self._local.execute(_CLEAN)
        # Without work neither callback has anything to do, and `compensated` stops both.
        if await self._fetch_state(_INSERT, *self._row, "compensated"):
            return False
        if await self._fetch_state(_READ, *self._row) in (_STATES[self._task], "compensated"):
            raise AlreadyApplied
        await self._local.execute(_END, (_STATES[self._task], *self._row))
        return True

    async def _decide_work(self) -> bool:
        name, action = self._row
        receipt = self._claim_receipt()
        if await self._fetch_state(_INSERT, *self._row, "open"):
            await self._insert_receipt("")
        elif (state := await self._fetch_state(_READ, *self._row)) != "open":
            raise self._record_rejection(
                ActionRefused(410, f"{action} was {state} before this could be done")
            )
        elif receipt and await self._fetch_state(_LACKS_RECEIPTS, *self._row):
            reason = (
                f"{name} did work for {action} under Syncpoint 0.2.0, which did not record the "
                "request, so this one may be a repeat: cancel the action and start another"
            )
            raise self._record_rejection(PossibleDuplicate(409, reason))
        is_new = not receipt or await self._insert_receipt(receipt)
        if self._request is not None and self._number is not None:
            await self._check_numbering(self._request, self._number, is_new=is_new)
        return is_new

    async def _check_numbering(self, request: RequestState, number: int, *, is_new: bool) -> None:
        """Reject a block without a receipt if another copy of the request numbered it differently.

        The block after a rollback may be a retry or other work, so from there on the numbers of
        two copies need not match. Only the first copy that records a rollback may add work.
        """
        name, action = self._row
        prefix = f"{action}#{request.fingerprint}"
        owner = f"done:{request.id}"
        irregular = (name, f"{prefix}:irregular")
        # The rollback of an enclosing transaction shows only as a missing receipt.
        if request.has_rolled_back or (
            number and not await self._fetch_state(_READ, name, f"{prefix}:{number - 1}")
        ):
            await self._fetch_state(_INSERT, *irregular, owner)
        if is_new and await self._fetch_state(_READ, *irregular) not in (None, owner):
            reason = (
                f"{name} may already have done this work for {action}, in an identical request "
                "that went on after a rollback: cancel the action, and give each barrier a `key`"
            )
            raise self._record_rejection(PossibleDuplicate(409, reason))

    async def _insert_receipt(self, receipt: str) -> bool:
        """Insert a receipt, and return whether it is new."""
        name, action = self._row
        is_new = bool(await self._fetch_state(_INSERT, name, f"{action}#{receipt}", "done"))
        if receipt:
            await self._local.execute(_CLEAN)
        return is_new

    def _claim_receipt(self) -> str:
        """Return the name that this block also has in a repeat, or "" if there is none."""
        if self._key is not None:
            return f"key:{hashlib.sha256(ascii(self._key).encode()).hexdigest()}"
        if self._request is None or not self._request.fingerprint:
            return ""
        self._number = self._request.claim_block()
        return f"{self._request.fingerprint}:{self._number}"

    def _release_number(self) -> None:
        if self._request is not None and self._number is not None:
            self._request.release_block(self._number)
            self._number = None

    def _record_rejection(self, error: ActionRefused) -> ActionRefused:
        if self._request is not None:
            self._request.rejection = error
        return error


def _add_setup_note(error: BaseException) -> None:
    """Add the fix to a driver's error if the table is missing or this role may not use it."""
    if (getattr(error, "sqlstate", None) or getattr(error, "pgcode", None)) in ("42P01", "42501"):
        error.add_note(f"barrier() needs the table syncpoint_lra. Fix: {ADMIN_FIX}")


def _force_rollback(kind: type[BaseException] | None, *details: object) -> None:
    if kind is None:
        raise _ForceRollback


def barrier(connection: Any, *, key: str | None = None) -> LRABarrier:
    """Run a block of work, or of a callback, as one local transaction that commits only once.

    Use `async with`, or `with` in synchronous code, around both the work and its callbacks. A
    callback returns early if it has already run, or if no work was committed. Repeated work runs
    again but is rolled back, and its exceptions are suppressed; `as` then receives False.
    Values that it generates, such as serial ids, are rolled back too, so read them after the block.
    Skip the block's body if it has effects outside the database:

        async with lra.barrier(conn) as is_first:
            if is_first:
                ...

    Leaving the block commits, and `commit()` inside it fails. Inside an open transaction, a
    callback without work is rolled back instead of returning early.

    Send an `Idempotency-Key` header if the body varies between retries or exceeds 1 MiB. Blocks
    without a key are matched by their order. If a request continues after a block has rolled back,
    the order is ambiguous and its repeat may get 409; a key on each block avoids that.

    Args:
        connection: A connection of psycopg, asyncpg or psycopg2, or a SQLAlchemy connection or
            session on one of them. Its database must have the table of `TABLE`.
        key: Identifies the work within its action. By default, work is a repeat if its request has
            the same method, URL, and `Idempotency-Key` header or body.

    Returns:
        The context manager.

    Raises:
        ActionRefused: On entering, if the action's callback has already run, or if it cannot be
            determined whether the work is a repeat.
        ConfigurationError: The call is outside an action, or an argument is invalid.
    """
    return LRABarrier(connection, key)
