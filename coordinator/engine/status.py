"""Look up or abort a transaction by its id.

This implements `Coordinator.status` and `Coordinator.abort`, which normally ask the decision log.

A one-phase commit writes no record, so the log cannot answer for it. A process therefore remembers
the last thousand ids that became known when such a commit was already under way: its response was
lost, or `txn.id` was read too late. They are `undecided` until the database reports the outcome. An
abort that another process records for one has no meaning.
"""

from __future__ import annotations

import logging

from ..description import AbortCause, AbortReason
from ..log.base import BelowHorizon, Log, Proposal
from ..model import ABORT, Outcome, Status, TransactionId, Verdict
from ..runtime.log_setup import log_transaction
from .engine import TransactionEngine

logger = logging.getLogger("syncpoint.coordinator")


_STATUS_BY_OUTCOME = {
    Outcome.COMMITTED: Status.COMMITTED,
    Outcome.ABORTED: Status.ABORTED,
    Outcome.UNKNOWN: Status.UNDECIDED,
}


async def get_status(engine: TransactionEngine, transaction: TransactionId) -> Status:
    """Return the status from the log or from local knowledge. See `Coordinator.status`."""
    outcome = engine.get_unrecorded_outcome(transaction)
    if outcome is not None:
        return _STATUS_BY_OUTCOME[outcome]
    return await _read_status(engine.log, transaction)


async def request_abort(engine: TransactionEngine, transaction: TransactionId) -> Status:
    """Propose abort and return the resulting status. See `Coordinator.abort`."""
    outcome = engine.get_unrecorded_outcome(transaction)
    if outcome is not None:
        result = _STATUS_BY_OUTCOME[outcome]
    else:
        response = await engine.log.propose(await _build_abort(engine, transaction))
        is_purged = isinstance(response, BelowHorizon)
        result = Status.FORGOTTEN if is_purged else await _read_status(engine.log, transaction)
    message = "abort() was called with its id; the transaction is now: {status}"
    log_transaction(logger, logging.INFO, transaction, "abort-asked", message, status=result)
    return result


async def _build_abort(engine: TransactionEngine, transaction: TransactionId) -> Proposal:
    reason = AbortReason(AbortCause.REQUESTED, message="abort() was called with its id")
    if (driver := engine.drivers.get(transaction)) is not None:
        driver.note_abort(AbortCause.REQUESTED, reason.message)
        description = driver.encode_description()
    else:
        description = await engine.names.describe_abort(transaction, reason)
    return Proposal(transaction, ABORT, description=description)


async def _read_status(log: Log, transaction: TransactionId) -> Status:
    reading = await log.read(transaction)
    if reading.record is None:
        is_purged = transaction < reading.horizon
        return Status.FORGOTTEN if is_purged else Status.UNDECIDED
    verdict = reading.record.answer or reading.record.decision.verdict
    if verdict is Verdict.DELEGATED:
        return Status.UNDECIDED
    return Status.COMMITTED if verdict is Verdict.COMMIT else Status.ABORTED
