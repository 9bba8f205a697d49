"""Run and decide the attempts of a transactional step, of which at most one commits.

A *transactional step* does its work in a global transaction. `executor` calls this module.
"""

from __future__ import annotations

from functools import partial
from typing import Any

import msgspec

from syncpoint.coordinator.coordinator import Coordinator
from syncpoint.coordinator.description import AbortCause, AbortReason, encode_description
from syncpoint.coordinator.model import Claim, TransactionId, id_time_ms
from syncpoint.coordinator.transaction.context import Propagation
from syncpoint.coordinator.transaction.idempotency import resolve_attempt
from syncpoint.coordinator.transaction.scope import (
    BlockingTransactionScope,
    TransactionOptions,
    TransactionScope,
)


class TransactionalOperation:
    """A transactional step or compensation, identified by its claim.

    Operators see its transactions with `name`, the id of the `saga` and the id of the `step`.

    An operation takes effect at most once, whichever process tries it, because its commit takes a
    claim named after the operation and carries its result. Each *attempt* is a transaction whose id
    is generated first and is in the journal no later than its commit. The next attempt starts
    only after `decide` has established that the previous one can never commit.

    If an `attempt` block exits without an exception, the operation has taken effect. Otherwise
    `decide` determines whether it has, in any process and at any later time.
    """

    def __init__(
        self, coordinator: Coordinator, claim: Claim, name: str = "", saga: str = "", step: str = ""
    ) -> None:
        self._names: dict[str, Any] = {"name": name, "saga": saga, "step": step}
        self._coordinator = coordinator
        self._claim = claim
        self.first_attempt: TransactionId | None = None

    def attempt(
        self, transaction: TransactionId, *, timeout: float | None = None
    ) -> TransactionScope:
        """Return the transaction block of an attempt; see `Coordinator.transaction`.

        It never joins another transaction, and its commit is always recorded.
        """
        return TransactionScope(
            self._coordinator._require_engine, self._options(transaction, timeout)
        )

    def attempt_blocking(
        self, transaction: TransactionId, *, timeout: float | None = None
    ) -> BlockingTransactionScope:
        """Return the transaction block of an attempt of a synchronous step, in its thread."""
        return BlockingTransactionScope(
            self._coordinator.blocking, self._options(transaction, timeout)
        )

    def _options(self, transaction: TransactionId, timeout: float | None) -> TransactionOptions:
        return TransactionOptions(
            timeout=self._coordinator.settings.timeout if timeout is None else timeout,
            propagation=Propagation.REQUIRES_NEW,
            claims=(self._claim,),
            transaction=transaction,
            description=f"the step {self._claim.key}",
            first_started=id_time_ms(self.first_attempt) / 1000 if self.first_attempt else 0.0,
            **self._names,
        )

    async def _describe_abort(self, attempt: TransactionId) -> bytes:
        engine = self._coordinator._require_engine()
        known = engine.names.recall(attempt, ())
        if not known.name:
            known = msgspec.structs.replace(known, service=engine.names.service, **self._names)
        message = "its saga gave up this attempt, which had timed out or whose process had stopped"
        reason = AbortReason(AbortCause.RECOVERY, message=message)
        return encode_description(known.with_abort(reason), engine.payloads.encode)

    async def decide(self, attempt: TransactionId) -> CommittedAttempt | None:
        """Decide an attempt, wherever it may still run, and return the one that committed, if any.

        This proposes abort and follows the recorded decision, waiting for a last resource if that
        holds it. None is final: neither this attempt nor an earlier one has committed or ever will.

        Raises:
            LogUnavailable: Retrying is safe.
        """
        log = self._coordinator._require_engine().log
        while True:
            # The attempt's record may have been purged; the claim outlives it.
            await resolve_attempt(log, attempt, describe=partial(self._describe_abort, attempt))
            state = await log.read_key(self._claim)
            if state.holder is None:
                return None
            if state.committed:
                subject = f"the result of step {self._claim.key}"
                result = self._coordinator._payloads.decode(state.attachment, subject)
                return CommittedAttempt(state.holder, result)
            # Another attempt holds the claim and may still commit, so decide that one too.
            attempt = state.holder


class CommittedAttempt(msgspec.Struct, frozen=True):
    """The attempt whose commit made the operation take effect, with its attached result."""

    transaction: TransactionId
    result: bytes
