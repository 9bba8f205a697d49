"""Combine a release's manual and examples with the present code, for a run of pytest."""

from __future__ import annotations

import os
import re
import shutil
import subprocess
import sys
from pathlib import Path
from typing import NamedTuple
from xml.etree import ElementTree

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
    r", loopback=serve\.lra_loopback": "",
    # The parser's own exception is not the message that the command prints.
    r"(?m)^        parse_command\(line\)\n(?=\n\n@pytest)": (
        "        from syncpoint._operations.cli import main\n"
        "        assert main([*shlex.split(line, comments=True)[1:], '--help']) == 0\n"
        r"\g<0>"
    ),
    r"\blose_answer\b": "lose_response",
    r"\brefuse(?=[(,])": "vote_no",
}
"""Replacements for the names that the recorded tests use, but that the manual does not show."""
PRESENT_DIRECTORIES = (
    *("syncpoint", "coordinator", "participants", "saga", "operations"),
    *("docker", "tests"),
)
PRESENT_FILES = (
    "pyproject.toml",
    "importlinter.toml",
    "hatch_build.py",
    "_syncpoint_alembic.py",
    "LICENSE",
)
TIMEOUT = 880
_CACHES = shutil.ignore_patterns("__pycache__")


class Edit(NamedTuple):
    """A replacement of text in one file of an assembled project."""

    path: str
    old: str
    new: str

    def apply(self, project: Path) -> None:
        """Replace the text, which must occur exactly once."""
        text = (project / self.path).read_text("utf-8")
        assert text.count(self.old) == 1, self
        (project / self.path).write_text(text.replace(self.old, self.new), "utf-8")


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
    """Run pytest in an assembled project, and print its report.

    The run includes the tests that are marked `long`, and has no options of the surrounding run.
    """
    variables = {name: value for name, value in os.environ.items() if "PYTEST" not in name}
    # Outside the project, or a guide's own run of pytest would read the project's configuration.
    options = ("-q", "--tb=short", "-m", "", f"--basetemp={project.parent / 'tmp'}")
    result = subprocess.run(
        [sys.executable, "-m", "pytest", *options, *arguments],
        cwd=project,
        env=variables | {"PYTHONPATH": str(project)},
        capture_output=True,
        text=True,
        timeout=TIMEOUT,
    )
    print(result.stdout, result.stderr)
    return result


def collect_errors(project: Path, *tests: str) -> dict[str, str]:
    """Run tests, and return the exceptions and the commands' errors of each one that fails."""
    report = project.parent / "report.xml"
    run_tests(project, *tests, f"--junit-xml={report}", "-o", "junit_logging=system-err")
    errors = {}
    for case in ElementTree.parse(report).iterfind(".//testcase[failure]"):
        test = f"{case.attrib['classname'].replace('.', '/')}.py::{case.attrib['name']}"
        lines = "\n".join(case.itertext()).splitlines()
        errors[test] = "\n".join(line for line in lines if line.startswith(("E ", "syncpoint: ")))
    return errors
