"""Sagas: long transactions whose steps are compensated when one of them fails.

A *run* is one execution of a saga, and its *journal* is its history in the decision log. The
*pivot* is the step after which nothing is compensated. A saga is *parked* if it has stopped and
waits for an operator. For *barriers*, see `coordinator.barrier`.
"""

from __future__ import annotations

if __name__ == "saga":  # Imported from a checkout by the name of release 0.1.0.
    from syncpoint.former import load_package

    load_package(__name__)
else:
    from syncpoint.coordinator.errors import CompensationFailed, SagaCompensated, StepFailed

    from .core.model import SagaState, State
    from .definition.registry import (
        ExactlyOnceStepDecorator,
        PlainStepDecorator,
        SagaDecorator,
        StepKeywords,
    )
    from .definition.saga import SagaInvocation
    from .definition.step import Unknown
    from .journal.listing import ListedSaga
    from .sagas import Sagas

__all__ = [
    "CompensationFailed",
    "ExactlyOnceStepDecorator",
    "ListedSaga",
    "PlainStepDecorator",
    "SagaCompensated",
    "SagaDecorator",
    "SagaInvocation",
    "SagaState",
    "Sagas",
    "State",
    "StepFailed",
    "StepKeywords",
    "Unknown",
]
