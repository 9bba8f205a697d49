"""Run development tools on the repository."""

from __future__ import annotations

import os
import shutil
import subprocess
import sys
from collections.abc import Collection
from pathlib import Path

import pytest

ROOT = Path(__file__).parents[2]
TOOL_TIMEOUT = 240


def run_tool(tool: str, *arguments: str, codes: Collection[int] = (0,)) -> str:
    """Run a tool of this environment and return its output. Fail on an exit code not in `codes`."""
    program = shutil.which(tool, path=f"{Path(sys.executable).parent}{os.pathsep}{os.defpath}")
    if program is None:
        pytest.fail(f"{tool} is not installed: run `make setup`", pytrace=False)
    result = subprocess.run(
        [program, *arguments],
        cwd=ROOT,
        env={**os.environ, "PYTHONPATH": str(ROOT), "NO_COLOR": "1"},
        capture_output=True,
        text=True,
        timeout=TOOL_TIMEOUT,
        check=False,
    )
    if result.returncode not in codes:
        output = f"{tool} {' '.join(arguments)}\n{result.stdout}{result.stderr}"
        pytest.fail(output, pytrace=False)
    return result.stdout
