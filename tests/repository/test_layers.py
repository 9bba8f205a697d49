"""Run the whole-program checks of `make check` as tests. For mypy, see `typing/`."""

from __future__ import annotations

from tests.support.tools import run_tool


def test_imports_point_one_way() -> None:
    result = run_tool("lint-imports", "--no-cache")
    assert "KEPT" in result, "no contract was looked at"


def test_lint_is_clean() -> None:
    run_tool("ruff", "check", "--output-format", "concise", ".")


def test_formatting_is_uniform() -> None:
    run_tool("ruff", "format", "--check", "--output-format", "concise", ".")
