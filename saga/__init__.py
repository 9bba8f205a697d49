"""Sagas: long transactions whose steps are compensated when one of them fails.

A *run* is one execution of a saga, and its *journal* is its history in the decision log. The
*pivot* is the step after which nothing is compensated. A saga is *parked* if it has stopped and
waits for an operator. For *barriers*, see `coordinator.barrier`.
"""

from __future__ import annotations

import sys

if __name__ == "saga":  # Imported from a checkout by the name of release 0.1.0.
    from syncpoint.former import load_package

    load_package(__name__)
else:
    from syncpoint.coordinator.errors import CompensationFailed, SagaCompensated, StepFailed

    from .core.model import SagaState, State
    from .definition.options import Limit
    from .definition.saga import SagaDecorator, SagaInvocation
    from .definition.step import ExactlyOnceStepDecorator, PlainStepDecorator, StepKeywords, Unknown
    from .journal.listing import ListedSaga
    from .sagas import Sagas

    # Release 0.3.0 pickled these two classes under module names that no longer exist.
    sys.modules[f"{__name__}.definition.compensation"] = sys.modules[Unknown.__module__]
    sys.modules[f"{__name__}.listing"] = sys.modules[ListedSaga.__module__]
    sys.modules[f"{__name__}.listing.summary"] = sys.modules[ListedSaga.__module__]

__all__ = [
    "CompensationFailed",
    "ExactlyOnceStepDecorator",
    "Limit",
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
