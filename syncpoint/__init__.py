"""Distributed transactions for Python: two-phase commit, sagas and locks.

Start with `Coordinator` for transactions and locks, and with `Sagas` for sagas. The participants
have optional dependencies, so they are in separate modules: `syncpoint.postgres`,
`syncpoint.kafka`, `syncpoint.http` and `syncpoint.lra`. Test helpers are in `syncpoint.testing`.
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
