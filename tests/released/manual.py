"""Combine a release's manual and examples with the present code, for a run of pytest."""

from __future__ import annotations

import os
import re
import shutil
import subprocess
import sys
from pathlib import Path

from tests.released.versions import ROOT, unpack_data

ARCHIVE = "manual.tar.xz"
RECORDED_FILES = (
    "README.md",
    "docs/**/*.md",
    "examples/**/*",
    "tests/integration/howto/*.py",
    "tests/integration/mysql/test_mysql_page.py",
    "tests/integration/processes/test_saga_examples.py",
    "tests/repository/docs/test_readme.py",
    "tests/repository/docs/test_tutorial.py",
)
"""The programs, and the release's own tests of them, which hold the expected behaviour."""
NOT_RECORDED = ("howto/page.py", "howto/test_examples.py")
"""Present tests import the first, and the second reads the log through internal names."""
INTERNAL_NAMES = {
    r'"sagas"\]\.engine\(\)': '"sagas"]._runtime.engine()',
    r'"sagas"\]\.check\(\)': '"sagas"]._registry.check()',
    r'(?<=coordinator)("\])?\.engine\(\)': r"\1._require_engine()",
    r'"events"\]\.outbox\b': '"events"]._outbox',
    r'"fetch_price"\]\.options\b': '"fetch_price"]._definition.options',
    r"\bsyncpoint\.coordinator\.cli\b": "syncpoint._operations.cli",
    r"\blose_answer\b": "lose_response",
    r"\brefuse(?=[(,])": "vote_no",
}
"""Replacements for the names that the recorded tests use, but that the manual does not show."""
PRESENT_DIRECTORIES = ("syncpoint", "coordinator", "participants", "saga", "operations", "tests")
PRESENT_FILES = (
    "pyproject.toml",
    "importlinter.toml",
    "hatch_build.py",
    "_syncpoint_alembic.py",
    "LICENSE",
)
TIMEOUT = 880
_CACHES = shutil.ignore_patterns("__pycache__")


def assemble_project(release: Path, parent: Path) -> Path:
    """Lay the recorded files over a copy of the present source and tests, inside `parent`.

    The fixtures are therefore the present ones, which follow changes to internal names.
    Returns the project's directory.
    """
    folder = parent / "project"
    for name in PRESENT_DIRECTORIES:
        shutil.copytree(ROOT / name, folder / name, symlinks=True, ignore=_CACHES)
    for name in PRESENT_FILES:
        shutil.copy(ROOT / name, folder)
    unpack_data(folder, release, ARCHIVE)
    for pattern in RECORDED_FILES:
        for path in folder.glob(pattern) if pattern.startswith("tests/") else ():
            text = path.read_text("utf-8")
            for name, replacement in INTERNAL_NAMES.items():
                text = re.sub(name, replacement, text)
            path.write_text(text, "utf-8")
    return folder


def run_tests(project: Path, *arguments: str) -> subprocess.CompletedProcess[str]:
    """Run pytest in an assembled project, without the options of the surrounding run."""
    variables = {name: value for name, value in os.environ.items() if "PYTEST" not in name}
    # Outside the project, or a guide's own run of pytest would read the project's configuration.
    options = ("-q", "--tb=short", f"--basetemp={project.parent / 'tmp'}")
    return subprocess.run(
        [sys.executable, "-m", "pytest", *options, *arguments],
        cwd=project,
        env=variables | {"PYTHONPATH": str(project)},
        capture_output=True,
        text=True,
        timeout=TIMEOUT,
    )
