"""The report of `make whole-path`, and a short run of it."""

from __future__ import annotations

import sys

import pytest

from benchmarks.whole_path import report
from benchmarks.whole_path.deployment import Sample
from tests.support.tools import run_tool


def test_cpu_is_per_order_or_per_idle_second() -> None:
    turns = [Sample([0.25], 1, [1, 0, 0, 2]), Sample([0.5, 2, 3], 1, [1, 1, 1, 2])]
    busy = report.summarize(turns)
    assert (busy[report.RATE], busy[report.MEDIAN], busy[report.CPU]) == (2, 1250, 2000)
    assert report.summarize([Sample([], 10, [1, 2, 3, 4])])[report.CPU] == 600


def test_targets_are_met_missed_or_left_out(capsys: pytest.CaptureFixture[str]) -> None:
    woken = {report.MEDIAN: 5.0, report.CPU: 10.0}
    direct = {report.MEDIAN: 15.0, report.CPU: 16.0}
    report.print_targets({"steady": {"woken": woken, "direct": direct}})
    assert capsys.readouterr().out.strip().splitlines()[2:] == [
        "| steady | median ms | direct / woken | 4 | 3.00 | met |",
        "| steady | CPU ms | direct / woken | 1.5 | 1.60 | missed |",
    ]


if sys.platform == "linux":  # the CPU comes from /proc

    @pytest.mark.long
    def test_short_run_measures_every_target() -> None:
        output = run_tool("python", "-m", "benchmarks.whole_path", "--rounds=1", "--scale=0.05")
        assert output.count("| met |") + output.count("| missed |") == len(report.TARGETS)
