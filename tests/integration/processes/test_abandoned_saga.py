"""A saga function of a coordinator that is never closed is closed in its own context."""

from __future__ import annotations

import subprocess
import sys

import pytest

from tests.support.saga.approvals import BLOCKS


@pytest.mark.parametrize(
    "ending",
    [
        "reset = abandon_saga()",
        "reset = abandon_saga(); service = Approvals(); service.coordinator.blocking.__enter__()\n"
        "assert len(reset) == 3",
    ],
    ids=["exit", "next coordinator"],
)
def test_abandoned_saga_function_is_closed_in_its_context(ending):
    program = (
        "import atexit\n"
        "atexit.register(lambda: print(*sorted(reset)))\n"
        f"from tests.support.saga.approvals import Approvals, abandon_saga\n{ending}"
    )
    done = subprocess.run(
        [sys.executable, "-c", program], capture_output=True, text=True, check=True
    )
    assert done.stdout.split() == BLOCKS
