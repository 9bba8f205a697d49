"""The connection handling of the decision logs on uvloop."""

from __future__ import annotations

import pytest

from tests.integration.conformance.log_suite import CHECKS, LogHarness
from tests.integration.conformance.test_log import harness  # noqa: F401


@pytest.mark.parametrize(
    "name",
    [
        "racing_proposals_agree",
        "scan_is_paginated_in_id_order",
        "cancelled_proposal_is_still_written",
        "close_finishes_accepted_writes",
        "close_is_idempotent_and_rejects_later_calls",
        "reopening_keeps_everything",
    ],
)
async def test_log_conformance(harness: LogHarness, name: str) -> None:  # noqa: F811
    await CHECKS[name](harness)
