"""Keep the retry of a dead letter from overwriting the work of a later record with its key.

After its handler, a retry locks the partition's position, so that no record commits before it does,
and searches the records that have been handled meanwhile. A record whose handler is still running
would commit afterwards, but without having seen the retry's rows. So the partition's owner handles
no record during a retry, and any other process replaces the claim, which repeats that record.
For the same reason, a retry is repeated if that of an earlier dead letter has committed meanwhile.
"""

from __future__ import annotations

import asyncio
import contextvars
from dataclasses import dataclass

from aiokafka.structs import ConsumerRecord

from syncpoint.coordinator.errors import TransactionAborted, TransactionError, one_line
from syncpoint.coordinator.transaction.transaction import RunningTransaction

from ..outbox.consumer_tables import OF_GROUP, create_claim
from .database import ConsumerDatabase
from .supersession import SupersessionSearch

_LOCK_POSITION = f"""
UPDATE {{schema}}.syncpoint_position
   SET claim = CASE WHEN claim = %s OR claim < 0 THEN claim ELSE %s END
 WHERE {OF_GROUP} AND topic = %s AND partition = %s"""


class DeadLetterSuperseded(TransactionAborted):
    """A retry has found that a later record with the dead letter's key may have been handled."""

    def __init__(self, reason: str = "the dead letter is superseded") -> None:
        super().__init__(reason)


@dataclass
class RetryGuard:
    """The checks of one attempt at a dead letter. A record without a key needs none.

    Attributes:
        group_key: The participant and the group.
        own_claim: The claim of this member, if it keeps the partition's handler from running.
    """

    database: ConsumerDatabase
    search: SupersessionSearch
    group_key: tuple[str, str]
    letter_id: int
    record: ConsumerRecord
    include_superseded: bool
    own_claim: int | None = None

    def __post_init__(self) -> None:
        self._loop = asyncio.get_running_loop()
        self._earlier: list[int] | None = None
        """The earlier dead letters with the key that existed before the handler."""

    async def check(self) -> None:
        """Raise `DeadLetterSuperseded` unless the dead letter may be retried now."""
        if self.record.key is None or self.include_superseded:
            return
        try:
            found = await self.search.check([self.letter_id])
            if self._earlier is None:
                self._earlier = await self.search.list_earlier(self.letter_id)
                overtaking = []
            else:
                overtaking = await self.search.list_missing(self._earlier)
        except TransactionError as error:  # which must not replace the dead letter's error
            reason = f"cannot search for later records with the key: {one_line(error)}"
            raise TransactionAborted(reason, retryable=True) from error
        if found[self.letter_id].needs_choice:
            raise DeadLetterSuperseded
        if overtaking:
            reason = "an earlier dead letter with the key was retried or discarded meanwhile"
            raise TransactionAborted(reason, retryable=True)

    async def lock_and_check(self, transaction: RunningTransaction) -> None:
        """Like `check`, after the handler, and with a result that holds until the commit."""
        record = self.record
        if record.key is None:
            return
        values = self.own_claim, create_claim(), *self.group_key, record.topic, record.partition
        await self.database.write(transaction, _LOCK_POSITION, *values)
        # On the consumer's loop and outside the transaction, which may have a thread of its own.
        checking = contextvars.Context().run(
            asyncio.run_coroutine_threadsafe, self._check_before(transaction), self._loop
        )
        if transaction.blocking:
            checking.result()
        else:
            await asyncio.wrap_future(checking)

    async def _check_before(self, transaction: RunningTransaction) -> None:
        try:
            async with asyncio.timeout(transaction.deadline - transaction.loop.time()):
                await self.check()
        except TimeoutError:
            reason = "timed out searching for later records with the key"
            raise TransactionAborted(reason, retryable=True) from None
