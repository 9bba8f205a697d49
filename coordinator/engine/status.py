"""Look up or abort a transaction by its id."""

from __future__ import annotations

import logging

from syncpoint.coordinator.engine.engine import Engine
from syncpoint.coordinator.log.base import BelowHorizon, Log, Proposal
from syncpoint.coordinator.model import ABORT, Outcome, Status, TransactionId, Verdict
from syncpoint.coordinator.runtime.logs import log_transaction

logger = logging.getLogger("syncpoint.coordinator")


_UNRECORDED = {
    Outcome.COMMITTED: Status.COMMITTED,
    Outcome.ABORTED: Status.ABORTED,
    Outcome.UNKNOWN: Status.UNDECIDED,
}


async def status(engine: Engine, transaction: TransactionId) -> Status:
    """Return the status from the log or from local knowledge. See `Coordinator.status`."""
    outcome = engine.unrecorded(transaction)
    return await _recorded(engine.log, transaction) if outcome is None else _UNRECORDED[outcome]


async def abort(engine: Engine, transaction: TransactionId) -> Status:
    """Propose abort and return the resulting status. See `Coordinator.abort`."""
    outcome = engine.unrecorded(transaction)
    if outcome is not None:
        result = _UNRECORDED[outcome]
    elif isinstance(await engine.log.propose(Proposal(transaction, ABORT)), BelowHorizon):
        result = Status.FORGOTTEN
    else:
        result = await _recorded(engine.log, transaction)
    message = "abort() was called with its id; the transaction is now: %s"
    log_transaction(
        logger, logging.INFO, transaction, "abort-asked", message, result, status=result
    )
    return result


async def _recorded(log: Log, transaction: TransactionId) -> Status:
    reading = await log.read(transaction)
    if reading.record is None:
        is_purged = transaction < reading.horizon
        return Status.FORGOTTEN if is_purged else Status.UNDECIDED
    verdict = reading.record.answer or reading.record.decision.verdict
    if verdict is Verdict.DELEGATED:
        return Status.UNDECIDED
    return Status.COMMITTED if verdict is Verdict.COMMIT else Status.ABORTED
