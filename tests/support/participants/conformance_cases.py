"""The pairs of harness and conformance check that `make test-all` and `make test-long` run."""

from __future__ import annotations

import pytest

from syncpoint.participants import conformance

ALL_CHECKS = (
    conformance.CHECKS
    + conformance.RELEASE_CHECKS
    + conformance.SERVICE_CHECKS
    + conformance.STRICT_CHECKS
)
SAMPLED_CHECKS = {
    conformance.check_open_branches_are_separate,
    conformance.check_prepared_branches_are_separate,
    conformance.check_reads_and_writes_share_a_branch,
    conformance.check_recovered_branch_rolls_back,
    *conformance.SERVICE_CHECKS,
    *conformance.STRICT_CHECKS,
}


def conformance_cases(harnesses, *representatives):
    """Pair each harness with each check. `SAMPLED_CHECKS` are long, except on representatives."""
    cases = []
    for harness in harnesses:
        (name,), marks = getattr(harness, "values", [harness]), getattr(harness, "marks", ())
        for check in ALL_CHECKS:
            is_long = check in SAMPLED_CHECKS and name not in representatives
            extra = [pytest.mark.long] if is_long else []
            cases.append(
                pytest.param(name, check, id=f"{name}-{check.__name__}", marks=[*marks, *extra])
            )
    return cases
