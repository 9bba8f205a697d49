"""A short run of `make interface-cost`."""

from __future__ import annotations

import pytest

from benchmarks.interfaces.__main__ import INTERFACES
from tests.support.tools import run_tool


@pytest.mark.long
@pytest.mark.parametrize("interface", INTERFACES)
def test_interface_is_timed_on_several_inputs(interface):
    arguments = "--rounds=1", "--interfaces", interface
    output = run_tool("python", "-m", "benchmarks.interfaces", *arguments)
    assert output.count(f"| {interface} |") >= 2
