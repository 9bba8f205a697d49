"""Sagas: long transactions whose steps are compensated when one of them fails."""

from __future__ import annotations

from syncpoint.coordinator.errors import CompensationFailed, SagaCompensated, StepFailed
from syncpoint.saga.compensation import Unknown
from syncpoint.saga.model import SagaState, State
from syncpoint.saga.sagas import Sagas

__all__ = [
    "CompensationFailed",
    "SagaCompensated",
    "SagaState",
    "Sagas",
    "State",
    "StepFailed",
    "Unknown",
]

if __name__ == "saga":  # Imported from a checkout by the name of release 0.1.0.
    from syncpoint.former import load_package

    load_package(__name__)
