"""Renamed classes keep the names under which they are stored."""

from __future__ import annotations

import json
import pickle
from typing import Any

import pytest

import syncpoint
from syncpoint.coordinator.barrier import OperationAlreadyFinished
from syncpoint.coordinator.runtime.log_setup import describe_error_type
from syncpoint.coordinator.values.tags import find_class, name_class
from syncpoint.lra import PermanentFailure
from syncpoint.saga.replay.runner import to_cause, to_step_failure
from syncpoint.saga.serialization.exceptions import DeclaredErrorCodec
from syncpoint.saga.serialization.values import RecordedValueCodec
from syncpoint.testing import ResponseLost

RENAMED_EXCEPTIONS = {
    "AnotherRequest": syncpoint.IdempotencyKeyConflict("reused", key="k"),
    "AnswerLost": ResponseLost("lost"),
    "LockNotTaken": syncpoint.LockTimeout("stock", "a", 1),
    "NeverPossible": PermanentFailure("shipped"),
    "OperationOver": OperationAlreadyFinished(None),
}


@pytest.mark.parametrize(("stored", "error"), RENAMED_EXCEPTIONS.items())
def test_renamed_exception_is_recorded_under_its_stored_name(stored: str, error: Exception) -> None:
    assert type(error).__name__ == type(error).__qualname__ != stored
    assert to_step_failure(error).error == to_cause(error, ()).error == stored
    assert describe_error_type(error) == stored


def test_namesake_and_subclass_are_recorded_under_their_own_names() -> None:
    namesake = type("LockTimeout", (Exception,), {})
    subclass = type("StockBusy", (syncpoint.LockTimeout,), {})
    errors = namesake(), subclass("stock", "a", 1), syncpoint.LockTimeout("stock", "a", 1)
    codec = DeclaredErrorCodec([namesake, syncpoint.LockTimeout], "reserve")
    for error, name in zip(errors, ("LockTimeout", "StockBusy", "LockNotTaken"), strict=True):
        data = codec.encode(error)
        assert json.loads(data)["error"] == name
        assert type(codec.decode(data)) is type(codec.find_refusal(data)) is type(error)


@pytest.mark.parametrize(
    "error",
    [syncpoint.IdempotencyKeyConflict("reused", key="k"), syncpoint.LockTimeout("stock", "a", 1)],
    ids=repr,
)
def test_renamed_exception_can_be_pickled(error: Exception) -> None:
    restored = pickle.loads(pickle.dumps(error))
    assert (type(restored), str(restored), vars(restored)) == (type(error), str(error), vars(error))


@pytest.mark.parametrize(
    "tag",
    [
        "syncpoint.coordinator.config:Serve",
        "syncpoint.coordinator.engine.recovery:Round",
        "syncpoint.coordinator.engine.recovery_rules:RecoveryCase",
        "syncpoint.coordinator.model:Ending",
        "syncpoint.coordinator.model:EndingKind",
        "syncpoint.coordinator.model:Home",
        "syncpoint.coordinator.participant:Binding",
        "syncpoint.coordinator.participant:Holding",
        "syncpoint.coordinator.participant:Waiter",
        "syncpoint.saga.model:State",
    ],
)
def test_renamed_class_keeps_its_type_tag(tag: str) -> None:
    assert name_class(find_class(tag)) == tag


def test_saga_state_is_recorded_as_in_0_2_0() -> None:
    stored = b'v2:{"$type":"syncpoint.saga.model:State","$value":"COMPLETED"}'
    codec = RecordedValueCodec(Any, "the result")
    assert codec.decode(stored) is syncpoint.SagaState.COMPLETED
    assert codec.encode(syncpoint.SagaState.COMPLETED) == stored
