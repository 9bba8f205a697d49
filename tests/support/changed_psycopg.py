"""Simulate a future psycopg release with an edited copy of the installed one.

Run any tests on the fallback path, including the processes that they start:

    python -m tests.support.changed_psycopg tests/integration/conformance/test_participant.py
"""

from __future__ import annotations

import os
import re
import shutil
import subprocess
import sys
import tempfile
from pathlib import Path

import psycopg

ROOT = Path(__file__).parents[2]
_NAMES = (
    "_prepared|_preparing|PrepareManager|maybe_add_to_cache|_to_flush|_pool|_adapters|_autocommit"
    "|_get_tx_start_command|_last_query"
)
RENAMES = {rf"\b({_NAMES})\b": r"\1_renamed"}
"""Regular expressions and their replacements."""


def environment_with_renamed_internals(directory: Path) -> dict[str, str]:
    """Return the environment of a process that imports a psycopg with `RENAMES` applied."""
    copy = directory / "psycopg"
    ignored = shutil.ignore_patterns("__pycache__")
    shutil.copytree(Path(psycopg.__file__).parent, copy, ignore=ignored)
    for path in copy.rglob("*.py"):
        source = path.read_text()
        for pattern, replacement in RENAMES.items():
            source = re.sub(pattern, replacement, source)
        path.write_text(source)
    (copy / "_preparing.py").rename(copy / "_preparing_renamed.py")
    search_path = filter(None, [str(directory), os.environ.get("PYTHONPATH")])
    return {**os.environ, "PYTHONPATH": os.pathsep.join(search_path)}


def main() -> int:
    with tempfile.TemporaryDirectory() as directory:
        environment = environment_with_renamed_internals(Path(directory))
        command = [sys.executable, "-m", "pytest", *sys.argv[1:]]
        return subprocess.run(command, cwd=ROOT, env=environment, check=False).returncode


if __name__ == "__main__":
    sys.exit(main())
