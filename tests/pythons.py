"""Run tests on every supported version of Python, installed from conda-forge.

    python -m tests.pythons                         # tests/unit on all of them
    python -m tests.pythons 3.14,3.15 tests/unit -x # or `all`; the other arguments go to pytest

The first run creates an environment for each version in the user's cache. The exit code is 1 if
any version fails.
"""

from __future__ import annotations

import subprocess
import sys
from collections.abc import Sequence
from pathlib import Path

from syncpoint.coordinator.embedded import downloads
from syncpoint.coordinator.runtime.posix import cache_directory
from tests.dependencies import CONSTRAINTS

VERSIONS = ("3.11", "3.12", "3.13", "3.14", "3.15")
ROOT = Path(__file__).parents[1]


def main(versions: Sequence[str], arguments: Sequence[str]) -> int:
    failed = [version for version in versions if not _passes(version, arguments)]
    print(f"failed on {', '.join(failed)}" if failed else f"passed on {', '.join(versions)}")
    return 1 if failed else 0


def _passes(version: str, arguments: Sequence[str]) -> bool:
    print(f"Python {version}", flush=True)
    python = _environment(version) / "bin" / "python"
    pytest = [
        python,
        "-m",
        "pytest",
        "-q",
        "-n",
        "2",
        "--dist",
        "loadfile",
        "--install-programs",
        *arguments,
    ]
    return subprocess.run(pytest, cwd=ROOT, check=False).returncode == 0


def _environment(version: str) -> Path:
    """Return the version's environment, with the current test dependencies installed."""
    cache = cache_directory()
    directory = cache / f"environment-{version}"
    if not (directory / "bin" / "python").exists():
        interpreter = downloads.install_conda_package("python", version, cache) / "bin" / "python"
        subprocess.run([interpreter, "-m", "venv", directory], check=True)
    install = [
        directory / "bin" / "python",
        "-m",
        "pip",
        "install",
        "--quiet",
        "-e",
        f"{ROOT}[dev]",
    ]
    subprocess.run([*install, "--disable-pip-version-check", "-c", CONSTRAINTS], check=True)
    return directory


if __name__ == "__main__":
    wanted, *arguments = sys.argv[1:] or ["all"]
    versions = VERSIONS if wanted == "all" else wanted.split(",")
    try:
        sys.exit(main(versions, arguments or ["tests/unit"]))
    except KeyboardInterrupt:
        sys.exit(130)
