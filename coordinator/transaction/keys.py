"""Idempotency keys: each key commits at most once, across all processes.

An attempt registers itself under the key in the log before it may prepare. The next attempt
replaces it by compare-and-set, and only after its abort is recorded. Until the owner's timeout, a
second caller waits. A commit acquires the key as a claim in the same log write, and the claim
outlives the record. Saga steps resolve their previous attempts the same way. Section 4 of
`docs/design.md` gives the reasons.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Awaitable, Callable
from functools import partial
from weakref import WeakKeyDictionary

from syncpoint.coordinator.engine.driver import Driver
from syncpoint.coordinator.engine.engine import Engine
from syncpoint.coordinator.errors import (
    AlreadyDecided,
    ConfigurationError,
    LogUnavailable,
    TransactionAborted,
    TransactionError,
)
from syncpoint.coordinator.log.base import Attempt, BelowHorizon, KeyState, Log, Proposal, Record
from syncpoint.coordinator.model import ABORT, Claim, Outcome, TransactionId, id_time_ms
from syncpoint.coordinator.runtime.logs import log_transaction
from syncpoint.coordinator.transaction.asked import split
from syncpoint.coordinator.transaction.transaction import GRACE_SECONDS

logger = logging.getLogger("syncpoint.keys")

KEY_BYTES_MAX = 512
SPACE = "key"
POLL_SECONDS_FIRST = 0.01
POLL_SECONDS_MOST = 0.25


def check_key(key: object) -> str:
    """Return `key` if it is a valid idempotency key, or raise `ConfigurationError`."""
    if not isinstance(key, str):
        raise ConfigurationError(
            f"an idempotency key is text, not {type(key).__name__} ({key!r:.80}): convert it, for "
            "instance with str()"
        )
    try:
        size = len(key.encode())
    except UnicodeEncodeError as error:
        raise ConfigurationError(f"idempotency key {key!r:.80} is no text: {error}") from None
    if not 1 <= size <= KEY_BYTES_MAX:
        raise ConfigurationError(
            f"an idempotency key has 1 to {KEY_BYTES_MAX} bytes, this one {size}: {key!r:.80}"
        )
    return key


def refuse_to_join(key: str | None) -> None:
    """Raise `TransactionError` if a joining call has a key, which needs its own transaction."""
    if key is not None:
        raise TransactionError(
            f"idempotency key {key!r} needs a transaction of its own, but one is running: call it "
            "outside, or with propagation='requires_new'"
        )


async def _at_once() -> bool:
    return True


async def end_attempt(
    log: Log,
    transaction: TransactionId,
    *,
    is_over: Callable[[], Awaitable[bool]] = _at_once,
    pause: Callable[[float], Awaitable[None]] = asyncio.sleep,
) -> Record | None:
    """Wait until an attempt's outcome is final.

    A last resource that has not responded is waited for, since recovery queries it.

    Args:
        log: The decision log.
        transaction: The attempt's transaction id.
        is_over: Returns True once abort should be proposed. A recorded decision takes precedence.
        pause: Sleeps for the given seconds between polls. May raise to stop waiting.

    Returns:
        The record, or None if the log has purged transactions of that age. In that case the attempt
        committed only if it holds its claim.
    """
    seconds = POLL_SECONDS_FIRST
    while True:
        reading = await log.read(transaction)
        record = reading.record
        if record is None and transaction < reading.horizon:
            return None
        if record is not None and not record.unresolved:
            return record
        if record is None and await is_over():
            if isinstance(await log.propose(Proposal(transaction, ABORT)), BelowHorizon):
                return None
            continue
        await pause(seconds)
        seconds = min(seconds * 2, POLL_SECONDS_MOST)


async def begin_under(engine: Engine, key: str, timeout: float) -> Driver:
    """Wait until the key is free, then start a transaction under it.

    `timeout`, in seconds, covers both the wait and the transaction. The errors of `engine.begin`
    propagate.

    Raises:
        AlreadyDecided: The key has already committed.
        TransactionAborted: Another attempt held the key until the deadline. Retryable.
        LogUnavailable: The log did not respond before the deadline.
    """
    deadline = engine.loop.time() + timeout
    try:
        async with asyncio.timeout_at(deadline + GRACE_SECONDS):
            return await _begin_in_line(engine, key, timeout, deadline)
    except TimeoutError as error:
        raise LogUnavailable(
            f"the log did not answer within {timeout:g} s, so nothing was begun under idempotency "
            f"key {key!r}"
        ) from error


class _Line:
    """The local callers that use one key. Only the first of them polls the log."""

    def __init__(self) -> None:
        self.turn = asyncio.Lock()
        self.callers = 0
        self.former: TransactionId | None = None
        """The transaction that the first caller is waiting for."""
        self.decided: AlreadyDecided | None = None


_lines: WeakKeyDictionary[Engine, dict[str, _Line]] = WeakKeyDictionary()


async def _begin_in_line(engine: Engine, key: str, timeout: float, deadline: float) -> Driver:
    queues = _lines.setdefault(engine, {})
    queue = queues.setdefault(check_key(key), _Line())
    queue.callers += 1
    try:
        try:
            async with asyncio.timeout_at(deadline):
                await queue.turn.acquire()
        except TimeoutError:
            if queue.former is None:
                raise
            raise _in_use(key, queue.former) from None
        try:
            if queue.decided is not None:
                raise _again(queue.decided)
            return await _begin_in_turn(engine, key, timeout, deadline, queue)
        except AlreadyDecided as decided:
            queue.decided = decided
            raise
        finally:
            queue.turn.release()
    finally:
        queue.callers -= 1
        if not queue.callers:
            del queues[key]


def _again(decided: AlreadyDecided) -> AlreadyDecided:
    """Copy the exception, so that each caller gets its own traceback."""
    return AlreadyDecided(
        decided.key,
        transaction_id=decided.transaction_id,
        outcome=decided.outcome,
        attachment=decided.attachment,
        asked=decided.asked,
    )


def _in_use(key: str, transaction: TransactionId) -> TransactionAborted:
    return TransactionAborted(
        f"idempotency key {key!r} is in use by transaction {transaction}, which did not end before "
        "the deadline",
        retryable=True,
    )


async def _begin_in_turn(
    engine: Engine, key: str, timeout: float, deadline: float, queue: _Line
) -> Driver:
    claim, expected = Claim(SPACE, key), None
    while True:
        transaction = engine.draw()
        attempt = Attempt(transaction, int(timeout * 1000), engine.member)
        state = await engine.log.name_attempt(claim, attempt, expected)
        if state.committed and state.holder is not None:
            _say(state.holder, "repeated", "key %r was committed by it: a repeat ends here", key)
            subject = (
                f"idempotency key {key!r} has committed transaction {state.holder}; its record"
            )
            attachment, fingerprint = split(engine.payloads.decode(state.attachment, subject))
            raise AlreadyDecided(
                key,
                transaction_id=state.holder,
                outcome=Outcome.COMMITTED,
                attachment=attachment,
                asked=fingerprint,
            )
        if state.holder is None and state.attempt == attempt:
            remaining = deadline - engine.loop.time()
            _say(transaction, "attempt", "acquired key %r", key)
            return engine.begin(remaining, (claim,), transaction)
        queue.former = state.holder or (state.attempt.transaction if state.attempt else None)
        expected = await _Former(engine, key, state, deadline).ended()


class _Former:
    """The attempt that currently holds a key, and that the caller must wait for or abort."""

    def __init__(self, engine: Engine, key: str, state: KeyState, deadline: float) -> None:
        self._engine = engine
        self._key = key
        self._state = state
        self._deadline = deadline
        self._loop = asyncio.get_running_loop()
        self._free_at = self._loop.time() + _seconds_left(state.attempt, engine.clock.now_ms())

    async def ended(self) -> TransactionId | None:
        """Wait until the attempt's outcome is final. Return its id, or None if there is none."""
        attempt = self._state.attempt
        transaction = self._state.holder or (attempt.transaction if attempt is not None else None)
        if transaction is None:
            return None
        _say(transaction, "awaited", "has key %r, for which another attempt waits", self._key)

        async def is_over() -> bool:
            if not await self._is_over():
                return False
            message = "its time under key %r is over, or its owner dead: abort is proposed"
            _say(transaction, "superseded", message, self._key)
            return True

        pause = partial(self._sleep, transaction)
        await end_attempt(self._engine.log, transaction, is_over=is_over, pause=pause)
        return transaction

    async def _is_over(self) -> bool:
        """Return True if the attempt has timed out or its owner is dead.

        A wrong result, from clock skew or a misjudged member, harms only the previous attempt.
        """
        if self._loop.time() >= self._free_at:
            return True
        attempt, members = self._state.attempt, self._engine.members
        return attempt is not None and attempt.member not in await members.alive(promptly=True)

    async def _sleep(self, transaction: TransactionId, delay: float) -> None:
        remaining = self._deadline - self._loop.time()
        if remaining <= 0:
            raise _in_use(self._key, transaction)
        await asyncio.sleep(min(delay, remaining))


def _say(transaction: TransactionId, event_name: str, message: str, key: str) -> None:
    log_transaction(logger, logging.DEBUG, transaction, event_name, message, key, key=key)


def _seconds_left(attempt: Attempt | None, now_ms: int) -> float:
    if attempt is None:
        return 0.0
    age_ms = max(now_ms - id_time_ms(attempt.transaction), 0)
    return max(attempt.timeout_ms - age_ms, 0) / 1000
