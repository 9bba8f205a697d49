"""Distributed transactions for Python: the public names.

Participants are in `syncpoint.postgres`, `syncpoint.kafka` and `syncpoint.http`, since each needs
libraries of its own; what a service's tests need is in `syncpoint.testing`.
"""

from __future__ import annotations

from syncpoint.coordinator import (
    AlreadyDecided,
    AnotherRequest,
    CompensationFailed,
    ConfigurationError,
    Coordinator,
    GlobalTransaction,
    HeuristicOutcome,
    IdempotencyKeyConflict,
    Lock,
    LockLost,
    LockNotTaken,
    LockTimeout,
    LogUnavailable,
    NoSuchSaga,
    Outcome,
    OutcomeUnknown,
    PayloadCodec,
    PayloadCodecError,
    ProtocolError,
    SagaCompensated,
    SagaEnded,
    Settings,
    Status,
    StepFailed,
    TransactionAborted,
    TransactionError,
    TransactionId,
)
from syncpoint.saga import Sagas, SagaState, State, Unknown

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
    "SagaState",
    "Sagas",
    "Settings",
    "State",
    "Status",
    "StepFailed",
    "TransactionAborted",
    "TransactionError",
    "TransactionId",
    "Unknown",
]
