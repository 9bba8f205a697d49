"""`constraints.txt` pins every dependency, within the bounds that `pyproject.toml` declares."""

from __future__ import annotations

import re

import pytest
from packaging.requirements import Requirement
from packaging.utils import canonicalize_name

from tests.dependencies import (
    CONSTRAINTS,
    DRIVER_TESTS,
    ROOT,
    declared_requirements,
    lower_bound_pins,
)


def constraint_lines():
    return [line for line in CONSTRAINTS.read_text().splitlines() if not line.startswith("#")]


def test_constraints_are_plain_pins():
    lines = constraint_lines()
    assert lines
    assert [line for line in lines if not re.fullmatch(r"[a-z0-9-]+==[0-9][\w.]*", line)] == []


@pytest.mark.parametrize("requirement", declared_requirements(development=True), ids=str)
def test_constraints_satisfy_requirement(requirement):
    pins = dict(line.split("==") for line in constraint_lines())
    name = canonicalize_name(requirement.name)
    assert name in pins, "run `make constraints`"
    assert requirement.specifier.contains(pins[name]), "run `make constraints`"


def test_oldest_pins_use_lower_bound():
    requirements = [Requirement("aiokafka>=0.14,<0.16"), Requirement("psycopg[binary]>=3.3.6")]
    assert lower_bound_pins(requirements) == ["aiokafka==0.14", "psycopg==3.3.6"]


def test_oldest_pins_reject_missing_lower_bound():
    with pytest.raises(ValueError, match="httpx<1 needs exactly one lower bound"):
        lower_bound_pins([Requirement("httpx<1")])


def test_driver_test_paths_exist():
    assert [path for path in DRIVER_TESTS if not (ROOT / path).exists()] == []
