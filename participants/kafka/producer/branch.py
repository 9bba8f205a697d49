"""One open Kafka branch and its vote.

A branch takes any number of sends, then is prepared once or abandoned. `twophase.completion`
commits it or rolls it back at the brokers.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable

from syncpoint.coordinator.errors import TransactionAborted
from syncpoint.coordinator.model import Branch, Vote, VoteKind, Xid
from syncpoint.coordinator.participant import SendRequest
from syncpoint.coordinator.runtime.log_setup import log_branch

from ..twophase.completion import KafkaBranchToken
from .producer import BranchProducer

logger = logging.getLogger("syncpoint.kafka")

READ_ONLY_TOKEN = KafkaBranchToken(-1, -1).encode()
"""Token of a branch that sent nothing, and so has no Kafka transaction to finish."""


class KafkaBranch:
    """An open branch, bound to one event loop. `lock` serializes prepare, commit and rollback."""

    def __init__(self, name: str, xid: Xid, producer: BranchProducer) -> None:
        self.xid = xid
        self.lock = asyncio.Lock()
        self.producer = producer
        self.is_read_only = False
        self._name = name
        self._vote_no_task: asyncio.Task[None] | None = None

    def branch(self, participant: str) -> Branch:
        """Return the `Branch`, with a token if a transaction may be open under a pooled id."""
        token = self.producer.partial_token
        if token is None or not token.transactional_id:
            return Branch(self.xid, participant)
        return Branch(self.xid, participant, token.encode())

    async def prepare(self) -> Vote:
        """Vote PREPARED once every record is durable, or READ_ONLY if none was sent."""
        try:
            await self.producer.seal()
            return self._vote()
        except TransactionAborted as error:
            log_branch(
                logger,
                logging.DEBUG,
                self._name,
                self.xid,
                "refused",
                "%s cannot commit: %s",
                reason=str(error),
            )
            await self.producer.abandon()
            reason = f"{self._name}: {error}"
            return Vote(VoteKind.ABORTED, reason=reason, retryable=error.retryable)

    def prepare_nowait(self) -> SendRequest | None:
        """Return a fast-path prepare, which votes yes without a task, or None if locked."""
        return None if self.lock.locked() else self._send_prepare

    def _send_prepare(self, on_vote: Callable[[Vote | Exception], None]) -> None:
        def sealed() -> None:
            try:
                vote = self._vote()
            except TransactionAborted:
                self._vote_no_task = asyncio.ensure_future(self._vote_no(on_vote))
            else:
                on_vote(vote)

        self.producer.when_sealed(sealed)

    async def _vote_no(self, on_vote: Callable[[Vote | Exception], None]) -> None:
        try:
            async with self.lock:
                vote = await self.prepare()
        except Exception as error:
            on_vote(error)
        else:
            on_vote(vote)

    def _vote(self) -> Vote:
        """Build the vote after flushing. Raises `TransactionAborted` if any write failed."""
        token = self.producer.token()
        if token is None:
            self.is_read_only = True
            return Vote(VoteKind.READ_ONLY, READ_ONLY_TOKEN)
        return Vote(VoteKind.PREPARED, token=token.encode())
