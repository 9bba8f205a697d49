"""Exceptions survive pickling, as in a process pool, and copying."""

from __future__ import annotations

import copy
import inspect
import pickle
from collections.abc import Callable

import pytest

from syncpoint.coordinator import errors
from syncpoint.coordinator.errors import (
    AlreadyDecided,
    CompensationFailed,
    HeuristicOutcome,
    LockLost,
    LockTimeout,
    OutcomeUnknown,
    Overloaded,
    SagaCompensated,
    SagaEnded,
    SagaPurged,
    SagaTerminated,
    StepFailed,
    TransactionAborted,
    TransactionError,
)
from syncpoint.coordinator.model import (
    Branch,
    BranchId,
    BranchOutcome,
    BranchOutcomeKind,
    LogId,
    MemberId,
    Outcome,
    TransactionId,
    Xid,
)

ID = TransactionId("0199f3c2-7a10-7cc2-98a4-6c1c2f5d8a11")
BRANCH = Branch(Xid(LogId("0" * 16), MemberId("1" * 16), ID, BranchId("2" * 16)), "accounts")
SYNCPOINT_ERRORS = [
    TransactionAborted("deadlock", transaction_id=ID, retryable=True),
    OutcomeUnknown("no answer", transaction_id=ID, recorded=False),
    AlreadyDecided("a", transaction_id=ID, outcome=Outcome.COMMITTED, attachment=b"7"),
    HeuristicOutcome(
        transaction_id=ID,
        outcome=Outcome.COMMITTED,
        endings=((BRANCH, BranchOutcome(BranchOutcomeKind.HEURISTIC_ROLLBACK, "by hand")),),
    ),
    SagaCompensated("order-42", "sold out"),
    CompensationFailed("order-42", "sold out", ("release: no answer",)),
    SagaTerminated("order-42", "ada", "a test order", ("reserve",)),
    StepFailed("KeyError", "7"),
    SagaEnded("order-42", "has ended"),
    SagaPurged("saga order-42 was purged", saga="order-42"),
    LockLost("stock/17", "somebody else has it"),
    Overloaded("no slot", transaction_id=ID, retry_after=2.5),
    LockTimeout("stock/17", holder=ID, since_ms=7),
]
OTHER_ERRORS = [
    kind("a reason")
    for _, kind in inspect.getmembers(errors, inspect.isclass)
    if issubclass(kind, TransactionError) and kind not in map(type, SYNCPOINT_ERRORS)
]


@pytest.mark.parametrize(
    "error", [*SYNCPOINT_ERRORS, *OTHER_ERRORS], ids=lambda each: type(each).__name__
)
@pytest.mark.parametrize(
    "copied", [lambda each: pickle.loads(pickle.dumps(each)), copy.copy, copy.deepcopy]
)
def test_exception_survives_pickle_and_copy(
    error: TransactionError, copied: Callable[[TransactionError], TransactionError]
) -> None:
    error.add_note("a note")
    other = copied(error)
    assert type(other) is type(error) and other is not error
    assert (str(other), other.args, vars(other)) == (str(error), error.args, vars(error))
    assert other.__notes__
