"""The budget of `make cost`, and the program that checks it."""

from __future__ import annotations

import re
import sys

import pytest

from benchmarks.cost.budget import LIBRARIES, Budget
from benchmarks.cost.idle import ROWS
from tests.dependencies import CONSTRAINTS
from tests.support.tools import run_tool

COUNTS = {"work": 1000, "handoffs": 4, "tasks": 4, "trips": 7, "statements": 24}
BUDGET = Budget({"sqlalchemy": "2.1.0"}, {"transfer": COUNTS})


def run_cost(*arguments: str, code: int = 0) -> str:
    return run_tool("python", "-m", "benchmarks.cost", *arguments, codes=[code])


def test_counts_are_within_budget() -> None:
    assert f"All {len(Budget.read().rows)} rows are within" in run_cost("--no-baselines")


def test_planted_statement_exceeds_budget() -> None:
    output = run_cost("--planted", "--explain", "--stacks", "psycopg-async", code=1)
    exceeded = set(re.findall(r"explicit transfer: (\w+) rose", output))
    is_pinned = "Checking only round trips" not in output
    assert exceeded == ({"work", "trips", "statements"} if is_pinned else {"trips"})
    assert "PREPARE TRANSACTION" in output


def test_planted_poll_exceeds_idle_budget() -> None:
    output = run_cost("--planted", "--stacks", "idle", code=1)
    is_pinned = "Checking only round trips" not in output
    for row in ROWS:
        exceeded = set(re.findall(rf"{row}: (\w+) rose", output))
        assert exceeded == ({"requests", "wakeups"} if is_pinned else {"requests"})


def test_budget_was_recorded_with_pinned_versions() -> None:
    """Otherwise a new pin would reduce the check to round trips without notice."""
    recorded = Budget.read().environment
    pins = {f"{library}=={recorded[library]}" for library in LIBRARIES}
    assert pins <= set(CONSTRAINTS.read_text().splitlines()), "run `make cost RECORD=1`"
    assert recorded["python"] == sys.implementation.cache_tag
    assert recorded["platform"] == "linux"


@pytest.mark.parametrize(
    ("name", "limit"),
    [("work", 1030), ("handoffs", 4), ("tasks", 4), ("trips", 7), ("statements", 24)],
)
def test_count_is_over_budget_only_if_every_sample_is(name: str, limit: int) -> None:
    within = COUNTS | {name: limit}
    over = COUNTS | {name: limit + 1}
    assert BUDGET.find_excesses("transfer", [over, within, over]) == []
    assert BUDGET.find_excesses("transfer", [over, over]) == [
        f"transfer: {name} rose from {COUNTS[name]} to {limit + 1}"
    ]


def test_budget_limits_only_round_trips_with_other_versions() -> None:
    doubled = {name: 2 * count for name, count in COUNTS.items()}
    adapted = BUDGET.adapt_to({"sqlalchemy": "2.0.0"})
    assert adapted.find_excesses("transfer", [doubled]) == ["transfer: trips rose from 7 to 14"]
    assert BUDGET.adapt_to({"sqlalchemy": "2.1.0"}) == BUDGET


def test_row_without_budget_fails() -> None:
    assert BUDGET.find_excesses("single", [COUNTS]) == ["single: no budget is recorded"]


@pytest.mark.long
def test_timed_mode_prints_a_row_in_each_table() -> None:
    output = run_cost("--timed", "--rounds", "1", "--stacks", "sqlalchemy-sync")
    row = r"^\| SQLAlchemy sync, psycopg \| [\d.]+ ms \|( [\d.]+ ms \(\d+\.\d\d\) \|)+$"
    assert len(re.findall(row, output, re.MULTILINE)) == 7
