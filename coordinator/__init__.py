"""Public API of the coordinator: crash-safe atomic commit across databases."""

from __future__ import annotations

from syncpoint.coordinator.config import Settings
from syncpoint.coordinator.coordinator import Coordinator
from syncpoint.coordinator.errors import (
    AlreadyDecided,
    AnotherRequest,
    CompensationFailed,
    ConfigurationError,
    HeuristicOutcome,
    IdempotencyKeyConflict,
    LockLost,
    LockNotTaken,
    LockTimeout,
    LogUnavailable,
    NoSuchSaga,
    OutcomeUnknown,
    PayloadCodecError,
    ProtocolError,
    SagaCompensated,
    SagaEnded,
    StepFailed,
    TransactionAborted,
    TransactionError,
)
from syncpoint.coordinator.locks.lock import Lock
from syncpoint.coordinator.model import Outcome, Status, TransactionId
from syncpoint.coordinator.runtime.payloads import PayloadCodec
from syncpoint.coordinator.transaction.transaction import GlobalTransaction

__all__ = [
    "AlreadyDecided",
    "AnotherRequest",
    "CompensationFailed",
    "ConfigurationError",
    "Coordinator",
    "GlobalTransaction",
    "HeuristicOutcome",
    "IdempotencyKeyConflict",
    "Lock",
    "LockLost",
    "LockNotTaken",
    "LockTimeout",
    "LogUnavailable",
    "NoSuchSaga",
    "Outcome",
    "OutcomeUnknown",
    "PayloadCodec",
    "PayloadCodecError",
    "ProtocolError",
    "SagaCompensated",
    "SagaEnded",
    "Settings",
    "Status",
    "StepFailed",
    "TransactionAborted",
    "TransactionError",
    "TransactionId",
]

if __name__ == "coordinator":  # Imported from a checkout by the name of release 0.1.0.
    from syncpoint.former import load_package

    load_package(__name__)
