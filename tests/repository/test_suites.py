"""The make targets and the workflow's jobs together run every test."""

from __future__ import annotations

import re
import subprocess

import pytest
import yaml

from tests.support.areas import TESTS
from tests.support.suites import LONG_PARTS, MAIN, SAMPLES, SLOW
from tests.support.tools import ROOT, run_tool


def collect(*arguments):
    output = run_tool("pytest", "--collect-only", "-q", *arguments)
    return [line for line in output.splitlines() if "::" in line]


def dry_run(*arguments):
    command = ["make", "--dry-run", *arguments]
    return subprocess.run(command, cwd=ROOT, capture_output=True, text=True)


def test_suites_select_each_test_once():
    directory = "tests/integration/conformance"
    suites = [
        collect(directory, f"--suite={each}") for each in ("main", "remainder", "conformance")
    ]
    assert all(suites)
    selected = [test for suite in suites for test in suite]
    assert sorted(selected) == sorted(collect(directory, "-m", "not docker"))


@pytest.mark.parametrize(
    "patterns", [MAIN + SLOW + SAMPLES, *LONG_PARTS.values()], ids=["main", *LONG_PARTS]
)
def test_suite_patterns_name_existing_tests(patterns):
    for pattern in patterns:
        path, _, test = pattern.partition("::")
        assert (TESTS / path).exists(), pattern
        if name := test.partition("*")[0]:
            assert f"def {name}" in (TESTS / path).read_text(), pattern


def test_long_parts_each_have_a_target_and_a_job():
    commands = dry_run("test-long").stdout
    assert sorted(re.findall(r"--suite=(\S+)", commands)) == sorted(LONG_PARTS)
    workflow = yaml.safe_load((ROOT / ".github/workflows/nightly.yml").read_text())
    jobs = workflow["jobs"]["long"]["strategy"]["matrix"]["part"]
    assert jobs == re.findall(r'echo "Part (\S+)"', commands)


def test_kafka_3_deselects_only_tests_that_need_kafka_4(monkeypatch):
    module = "tests/integration/kafka/test_consumer_waits.py"
    monkeypatch.delenv("SYNCPOINT_TEST_KAFKA", raising=False)
    everything = collect(module)
    monkeypatch.setenv("SYNCPOINT_TEST_KAFKA", "3.9")
    expected = [test for test in everything if not re.search(r"mode_prepared|\[prepared", test)]
    assert collect(module) == expected != everything


def test_unknown_long_part_is_rejected_with_the_valid_ones():
    result = dry_run("test-long", "PART=crashes")
    assert result.returncode != 0
    assert "PART=crashes is not one of: models crash " in result.stderr


@pytest.mark.parametrize(
    ("goals", "extra"), [(["demo"], "demo"), (["dashboard"], "demo"), (["demo", "quick"], "dev")]
)
def test_goals_share_one_installation(goals, extra):
    commands = dry_run("--what-if=pyproject.toml", *goals).stdout
    assert re.findall(r"Installing syncpoint\[(\w+)\]", commands) == [extra]


def test_area_limits_test_all():
    commands = dry_run("test-all", "AREA=postgres").stdout
    assert "--area=postgres" in commands and "--suite" not in commands
