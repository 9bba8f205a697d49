"""Public names that were renamed work under both the standard name and the former one."""

from __future__ import annotations

import pickle
from importlib import import_module
from typing import Any

import pytest

import syncpoint
from syncpoint.coordinator.values.tags import find_class, name_class
from syncpoint.saga.serialization.values import RecordedValueCodec

ALIASES = (
    ("coordinator.barrier", "Barriers", "BarrierStore"),
    ("coordinator.barrier", "Effect", "BarrierEffect"),
    ("coordinator.barrier", "HasBarriers", "BarrierProvider"),
    ("coordinator.barrier", "OperationOver", "OperationAlreadyFinished"),
    ("coordinator.engine.recovery", "Round", "SweepResult"),
    ("coordinator.errors", "AnotherRequest", "IdempotencyKeyConflict"),
    ("coordinator.errors", "LockNotTaken", "LockTimeout"),
    ("coordinator.model", "Ending", "BranchOutcome"),
    ("coordinator.model", "EndingKind", "BranchOutcomeKind"),
    ("coordinator.model", "Home", "LogLocation"),
    ("coordinator.model", "Write", "DecisionSQLBuilder"),
    ("coordinator.participant", "Binding", "ParticipantBinding"),
    ("coordinator.participant", "Bounded", "ConcurrencyBounded"),
    ("coordinator.participant", "Carrier", "LoggingLastResource"),
    ("coordinator.participant", "Copied", "CloneDetector"),
    ("coordinator.participant", "EndsBranches", "BranchCompleter"),
    ("coordinator.participant", "Holding", "ResourceBranchState"),
    ("coordinator.participant", "NeedsParticipants", "DependentParticipant"),
    ("coordinator.participant", "Notes", "SharedMetadata"),
    ("coordinator.participant", "Prompt", "FastPathParticipant"),
    ("coordinator.participant", "Remembering", "RestoreDetector"),
    ("coordinator.participant", "Send", "SendRequest"),
    ("coordinator.participant", "ShowsHoldings", "BranchStateReporter"),
    ("coordinator.participant", "ShowsWaiters", "BlockedSessionReporter"),
    ("coordinator.participant", "Slotted", "PreparedSlotReporter"),
    ("coordinator.participant", "TellsWaits", "WaitReporter"),
    ("coordinator.participant", "Waiter", "BlockedSession"),
    ("coordinator.transaction.scope", "Scope", "TransactionScope"),
    ("participants.lra.callbacks", "NeverPossible", "PermanentFailure"),
    ("participants.postgres.embedded", "START_SECONDS_MAX", "START_TIMEOUT"),
    ("participants.postgres.embedded", "STOP_SECONDS_MAX", "STOP_TIMEOUT"),
    ("participants.postgres.embedded", "give_to_server", "chown_to_server_user"),
    ("saga", "State", "SagaState"),
    ("testing", "AnswerLost", "ResponseLost"),
    ("testing", "QUICK", "FAST_SETTINGS"),
    ("testing", "lose_answer", "lose_response"),
    ("testing", "refuse", "vote_no"),
)
"""The module below `syncpoint`, the former name and the standard name."""


@pytest.mark.parametrize(("module", "former", "name"), ALIASES)
def test_former_name_is_the_same_object(module: str, former: str, name: str) -> None:
    imported = import_module(f"syncpoint.{module}")
    assert getattr(imported, former) is getattr(imported, name)


@pytest.mark.parametrize(
    ("name", "stored"),
    [("IdempotencyKeyConflict", "AnotherRequest"), ("LockTimeout", "LockNotTaken")],
)
def test_renamed_exception_keeps_its_stored_name(name: str, stored: str) -> None:
    """Saga journals store the class name, and older releases must be able to read it."""
    kind = getattr(syncpoint, name)
    assert kind is getattr(syncpoint, stored)
    assert kind.__name__ == stored
    assert pickle.loads(f"csyncpoint.coordinator.errors\n{stored}\n.".encode()) is kind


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
