"""mypy and pyright accept correct uses of the public API, and report each marked mistake."""

from __future__ import annotations

import json
import re
import sys
from collections.abc import Callable
from pathlib import Path

import pytest

from tests.support.marks import long
from tests.support.tools import run_tool

HERE = Path(__file__).parent
FILES = ("uses.py", "mistakes.py", "saga_uses.py", "saga_mistakes.py")
PATHS = [str(HERE / name) for name in FILES]


def mypy() -> dict[tuple[str, int], str]:
    """Return mypy's errors by file and line."""
    output = run_tool("mypy", "--no-pretty", *PATHS, codes=(1,))
    errors = re.findall(r"^(\S+):(\d+): error: (.*)$", output, re.MULTILINE)
    assert errors, output
    return {(Path(file).name, int(line)): message for file, line, message in errors}


def pyright() -> dict[tuple[str, int], str]:
    """Return pyright's errors by file and line."""
    options = ("--outputjson", "--pythonpath", sys.executable)
    output = json.loads(run_tool("pyright", *options, *PATHS, codes=(1,)))
    assert output["summary"]["filesAnalyzed"] == len(FILES), output["summary"]
    return {
        (Path(diagnostic["file"]).name, diagnostic["range"]["start"]["line"] + 1): diagnostic[
            "message"
        ]
        for diagnostic in output["generalDiagnostics"]
        if diagnostic["severity"] == "error"
    }


def marked_lines() -> set[tuple[str, int]]:
    """Return the lines that are marked as mistakes."""
    return {
        (name, number)
        for name in FILES
        for number, line in enumerate((HERE / name).read_text().splitlines(), 1)
        if "# wrong: " in line
    }


@pytest.mark.parametrize("check", [mypy, long(pyright)], ids=lambda check: check.__name__)
def test_type_checker_reports_exactly_the_marked_mistakes(
    check: Callable[[], dict[tuple[str, int], str]],
) -> None:
    errors, expected = check(), marked_lines()
    assert {location: errors[location] for location in errors.keys() - expected} == {}
    assert expected - errors.keys() == set(), "these mistakes were not found"
    assert len(expected) > 40
