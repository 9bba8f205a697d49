"""`rolled_back`: run a whole test in a transaction that is never committed."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Iterator
from contextlib import asynccontextmanager, contextmanager, suppress
from contextvars import ContextVar
from functools import partial

from ..coordinator import Coordinator
from ..errors import AlreadyDecided, TransactionAborted
from ..log.base import KEY_SPACE
from ..model import Claim, Outcome, TransactionId
from ..transaction.fingerprint_codec import CallFingerprint, encode_fingerprint, split_attachment
from ..transaction.handle import GlobalTransaction
from ..transaction.hooks import JoinExit
from ..transaction.idempotency import ensure_no_key_when_joining
from ..transaction.key_origin import reject_if_foreign
from ..transaction.transaction import RunningTransaction, as_running

_joined: ContextVar[JoinedCalls | None] = ContextVar("syncpoint_test_joined", default=None)
"""Set within a joined call, where a key is rejected as it is in production."""


class JoinedCalls:
    """A `JoinObserver` that treats each outermost joined call as a transaction of its own.

    Such a call never commits, so its key is kept in memory for as long as the transaction lasts,
    and its savepoints are checked when it returns.
    """

    def __init__(self, transaction: RunningTransaction) -> None:
        self._transaction = transaction
        self._committed: dict[str, bytes] = {}
        self._locks: dict[str, asyncio.Lock] = {}
        self._has_earlier_problem = False
        """True if a savepoint of the test itself has not undone its block."""

    async def reserve(self, key: str) -> None:
        if _joined.get() is self:
            ensure_no_key_when_joining(key)
        lock = self._locks.setdefault(key, asyncio.Lock())
        await lock.acquire()
        try:
            if key in self._committed:
                raise _already_decided(key, self._transaction.id_in_logs, self._committed[key])
            engine = self._transaction.engine
            state = await engine.log.read_key(Claim(KEY_SPACE, key))
            if state.committed and state.holder is not None:
                stored = engine.payloads.decode(state.attachment, f"the record of key {key!r}")
                await reject_if_foreign(engine, key, state, split_attachment(stored).origin)
                raise _already_decided(key, state.holder, stored)
        except BaseException:
            lock.release()
            raise

    def enter(self, key: str | None, fingerprint: CallFingerprint | None) -> JoinExit:
        transaction = self._transaction
        if not transaction.tasks.joined_blocks:
            self._has_earlier_problem = transaction.savepoints.find_problem() is not None
        outer = _joined.get()
        _joined.set(self)
        return partial(self._exit, outer, key, fingerprint)

    def check_savepoints(self) -> None:
        """Raise what the commit of the call that has just returned would raise for them."""
        transaction = self._transaction
        if not self._has_earlier_problem and (problem := transaction.savepoints.find_problem()):
            error = TransactionAborted(problem, transaction_id=transaction.id_in_logs)
            transaction.doom(error)
            raise error

    def _exit(
        self,
        outer: JoinedCalls | None,
        key: str | None,
        fingerprint: CallFingerprint | None,
        error: BaseException | None,
    ) -> None:
        _joined.set(outer)
        if key is None:
            return
        transaction = self._transaction
        attachment = transaction.contents.attachment
        transaction.contents.attach(b"")
        if error is None:
            suffix = b"" if fingerprint is None else encode_fingerprint(fingerprint)
            self._committed[key] = attachment + suffix
        transaction.loop.call_soon_threadsafe(self._locks[key].release)


def _already_decided(key: str, transaction: TransactionId, stored: bytes) -> AlreadyDecided:
    attachment, fingerprint, _ = split_attachment(stored)
    return AlreadyDecided(
        key,
        transaction_id=transaction,
        outcome=Outcome.COMMITTED,
        attachment=attachment,
        asked=fingerprint,
    )


class _EndOfTest(Exception):
    """Raised to roll back the test's transaction. It never leaves this module."""


@asynccontextmanager
async def rolled_back(
    coordinator: Coordinator, *, timeout: float | None = None
) -> AsyncIterator[GlobalTransaction]:
    """Run a block in a transaction that is always rolled back.

    Transactional functions called in the block join its transaction: they see each other's work,
    and never vote or commit. A function with `requires_new` has its own transaction, which does
    commit. Idempotency keys are remembered until the end of the block, and never stored. Exceptions
    from the block propagate.

    The transaction belongs to the task that began it, and to the tasks that it starts. A joined
    function differs from one that runs alone:

    - Errors that occur only at commit are missed: deferred constraints and triggers, `LISTEN`,
      temporary tables and serialization failures.
    - An exception that leaves it aborts the whole transaction, even if the test catches it. No
      further participant can join.
    - Its `timeout` and `attempts` are ignored, and it cannot join if it has `lock=`.
    - Its row locks last until the end of the block, also against the test's other connections.
    - So do its `SET LOCAL` settings. Under `auto_enlist`, a later call's sessions start without its
      tenant, unless the engine's listeners set up connections. The test's own must select one.

    Args:
        coordinator: The coordinator that runs the transaction.
        timeout: Seconds for the whole block. Defaults to the maximum that the settings allow.

    Yields:
        The transaction.

    Raises:
        TransactionAborted: The timeout expired.
    """
    longest = _resolve_timeout(coordinator, timeout)
    with suppress(_EndOfTest):
        async with coordinator.transaction(timeout=longest) as transaction:
            _observe_calls(as_running(transaction))
            yield transaction
            raise _EndOfTest("the test has ended")


@contextmanager
def rolled_back_blocking(
    coordinator: Coordinator, *, timeout: float | None = None
) -> Iterator[GlobalTransaction]:
    """Run a synchronous block in a transaction that is always rolled back; see `rolled_back`.

    Args:
        coordinator: The coordinator that runs the transaction.
        timeout: Seconds for the whole block. Defaults to the maximum that the settings allow.

    Yields:
        The transaction.

    Raises:
        TransactionAborted: The timeout expired.
    """
    longest = _resolve_timeout(coordinator, timeout)
    with suppress(_EndOfTest), coordinator.blocking.transaction(timeout=longest) as transaction:
        _observe_calls(as_running(transaction))
        yield transaction
        raise _EndOfTest("the test has ended")


def _observe_calls(transaction: RunningTransaction) -> None:
    if transaction.hooks.join_observer is None:
        observer = transaction.hooks.join_observer = JoinedCalls(transaction)
        transaction.hooks.after_return.append(observer.check_savepoints)


def _resolve_timeout(coordinator: Coordinator, timeout: float | None) -> float:
    return coordinator.settings.max_timeout if timeout is None else timeout
