"""The synchronous API on uvloop."""

from __future__ import annotations

from tests.unit.coordinator.test_blocking import *  # noqa: F403
