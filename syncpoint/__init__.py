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
    SagaPurged,
    SagaTerminated,
    Settings,
    SnapshotUnavailable,
    Status,
    StepFailed,
    TransactionAborted,
    TransactionError,
    TransactionId,
)
from syncpoint.coordinator.errors import LogFull
from syncpoint.coordinator.locks.lock import AsyncLock, BlockingLock, LockHandle
from syncpoint.coordinator.members.base import RELEASE as _RELEASE
from syncpoint.saga import Limit, ListedSaga, Sagas, SagaState, State, Unknown
from syncpoint.saga.definition.saga import SagaFunction
from syncpoint.saga.definition.step import StepFunction
from syncpoint.saga.handles import BlockingHandle, Handle
from syncpoint.saga.worker.locks import SagaLock
from syncpoint.saga.worker.steps.step_context import BarrierBlock

__version__: str = _RELEASE
"""The version of Syncpoint that this process runs."""

__all__ = [
    "AlreadyDecided",
    "AnotherRequest",
    "AsyncLock",
    "BarrierBlock",
    "BlockingHandle",
    "BlockingLock",
    "CompensationFailed",
    "ConfigurationError",
    "Coordinator",
    "GlobalTransaction",
    "Handle",
    "HeuristicOutcome",
    "IdempotencyKeyConflict",
    "Limit",
    "ListedSaga",
    "Lock",
    "LockHandle",
    "LockLost",
    "LockNotTaken",
    "LockTimeout",
    "LogFull",
    "LogUnavailable",
    "NoSuchSaga",
    "Outcome",
    "OutcomeUnknown",
    "PayloadCodec",
    "PayloadCodecError",
    "ProtocolError",
    "SagaCompensated",
    "SagaEnded",
    "SagaFunction",
    "SagaLock",
    "SagaPurged",
    "SagaState",
    "SagaTerminated",
    "Sagas",
    "Settings",
    "SnapshotUnavailable",
    "State",
    "Status",
    "StepFailed",
    "StepFunction",
    "TransactionAborted",
    "TransactionError",
    "TransactionId",
    "Unknown",
]
