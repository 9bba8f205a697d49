"""`import syncpoint` does not load the sagas, and every way to reach them still works."""

from __future__ import annotations

import subprocess
import sys

import pytest

from tests.support.tools import TOOL_TIMEOUT

PROGRAMS = {
    "dir": """
assert {"saga", *syncpoint.__all__} <= set(dir(syncpoint))
assert not hasattr(syncpoint, "Sagaz")
assert syncpoint.coordinator.barrier
assert "syncpoint.saga" not in sys.modules
""",
    "star": """
from syncpoint import *
assert set(syncpoint.__all__) <= globals().keys()
""",
    "submodule": "assert syncpoint.saga.handles.Handle is syncpoint.Handle",
    "recorded class": """
from syncpoint.coordinator.values.tags import find_class
assert find_class("syncpoint.saga.model:State") is syncpoint.SagaState
""",
    "threads": """
from concurrent.futures import ThreadPoolExecutor
names = ["Handle", "Sagas", "SagaLock", "StepFunction", "BarrierBlock"]
with ThreadPoolExecutor(len(names)) as pool:
    assert list(pool.map(lambda name: getattr(syncpoint, name).__name__, names)) == names
""",
}


@pytest.mark.parametrize("use", PROGRAMS)
def test_sagas_are_imported_on_first_use(use: str) -> None:
    program = f"import sys, syncpoint\nassert 'syncpoint.saga' not in sys.modules\n{PROGRAMS[use]}"
    subprocess.run([sys.executable, "-c", program], check=True, timeout=TOOL_TIMEOUT)
