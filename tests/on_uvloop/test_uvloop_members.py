"""The membership conformance suite on uvloop."""

from __future__ import annotations

from tests.conformance.test_members import *  # noqa: F403
