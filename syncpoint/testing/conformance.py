"""The conformance suite for participant adapters. See `docs/reference/writing-a-participant.md`.

Each check takes a harness for an empty resource, opens its own participants, and raises
`AssertionError` on failure. It needs no particular test framework.
"""

from __future__ import annotations

from syncpoint.participants.conformance import (
    CHECKS,
    RELEASE_CHECKS,
    SERVICE_CHECKS,
    STRICT_CHECKS,
    Check,
    FailingHarness,
    Harness,
    ReleaseCheck,
    ReleaseHarness,
    StrictHarness,
)

__all__ = [
    "CHECKS",
    "RELEASE_CHECKS",
    "SERVICE_CHECKS",
    "STRICT_CHECKS",
    "Check",
    "FailingHarness",
    "Harness",
    "ReleaseCheck",
    "ReleaseHarness",
    "StrictHarness",
]
