"""The participant conformance suite on uvloop."""

from __future__ import annotations

from tests.integration.conformance.test_participant import *  # noqa: F403
