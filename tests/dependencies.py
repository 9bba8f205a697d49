"""Refresh `constraints.txt`, or run the driver-facing tests on other dependency versions.

    python -m tests.dependencies refresh
    python -m tests.dependencies latest [pytest arguments]
    python -m tests.dependencies oldest [pytest arguments]

`latest` installs the newest versions that `pyproject.toml` allows. `oldest` installs the lower
bound of every dependency that users get, and of the web frameworks; test tools keep their pinned
versions. Each command uses a new temporary environment and leaves `.venv` unchanged.
"""

from __future__ import annotations

import argparse
import json
import subprocess
import sys
import tempfile
import tomllib
import venv
from pathlib import Path

from packaging.requirements import Requirement
from packaging.utils import canonicalize_name

ROOT = Path(__file__).parents[1]
CONSTRAINTS = ROOT / "constraints.txt"
HEADER = "# Versions for development and CI. `make constraints` rewrites this file.\n"

COUPLED_TOOLS = ("fastapi", "opentelemetry-sdk")
"""Test tools whose pinned versions do not run on the lower bounds, so `oldest` lowers them too."""

FRAMEWORKS = ("django", "fastapi", "flask")
"""Users install these themselves. Their bounds in the `dev` extra are the supported minimums."""

DRIVER_TESTS = (
    "tests/integration/postgres",
    "tests/integration/conformance/test_participant.py",
    "tests/integration/orm",
    "tests/integration/mysql",
    "tests/integration/conformance/test_mysql_participant.py",
    "tests/integration/kafka/consuming/test_commit_check.py",
    "tests/integration/kafka/consuming/test_position_rows.py",
    "tests/integration/kafka/test_consumer.py",
    "tests/integration/kafka/test_aiokafka_compat.py",
    "tests/integration/kafka/test_kafka_participant.py",
    "tests/integration/kafka/test_record_bytes.py",
    "tests/integration/kafka/test_send_on_connection.py",
    "tests/integration/etcd/test_client.py",
    "tests/integration/stores/test_check_servers.py",
    "tests/integration/sqlite/test_sqlite_log.py",
    "tests/integration/services",
    "tests/integration/server/test_serve.py",
    "tests/integration/server/test_single_sign_on.py",
    "tests/integration/commands/test_cli.py",
    "tests/unit",
)


def declared_requirements(*, development: bool) -> list[Requirement]:
    """Return the third-party requirements of `pyproject.toml`, with or without the `dev` extra."""
    project = tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]
    lines = list(project["dependencies"])
    for extra, more in project["optional-dependencies"].items():
        if development or extra != "dev":
            lines += more
    requirements = map(Requirement, lines)
    return [requirement for requirement in requirements if requirement.name != project["name"]]


def lower_bound_pins(requirements: list[Requirement]) -> list[str]:
    """Return a `name==version` line for the `>=` bound of each requirement."""
    pins = []
    for requirement in requirements:
        bounds = [clause.version for clause in requirement.specifier if clause.operator == ">="]
        if len(bounds) != 1:
            raise ValueError(f"{requirement} needs exactly one lower bound (>=) in pyproject.toml")
        pins.append(f"{requirement.name}=={bounds[0]}")
    return pins


def _install(python: Path, *arguments: str) -> None:
    install = [python, "-m", "pip", "install", "--quiet", "--disable-pip-version-check"]
    subprocess.run([*install, "--no-compile", *arguments], check=True)


def _downgrade_to_lower_bounds(python: Path) -> None:
    """Install the lower bounds, even where a development tool declares a higher one."""
    requirements = declared_requirements(development=False)
    lowered = {*COUPLED_TOOLS, *FRAMEWORKS}
    requirements += [r for r in declared_requirements(development=True) if r.name in lowered]
    pins = lower_bound_pins(requirements)
    _install(python, "--no-warn-conflicts", *map(str, requirements), *pins)


def _create_environment(directory: Path, *, oldest: bool) -> Path:
    venv.create(directory, with_pip=True, symlinks=True)
    python = directory / "bin" / "python"
    constraints = ["--constraint", str(CONSTRAINTS)] if oldest else []
    _install(python, *constraints, "--editable", f"{ROOT}[dev]")
    if oldest:
        _downgrade_to_lower_bounds(python)
    return python


def _installed_versions(python: Path) -> dict[str, str]:
    command = [python, "-m", "pip", "list", "--format=json", "--exclude-editable"]
    packages = json.loads(subprocess.run(command, check=True, stdout=subprocess.PIPE).stdout)
    versions = {canonicalize_name(package["name"]): package["version"] for package in packages}
    # These two come with the interpreter.
    return {name: versions[name] for name in sorted(versions.keys() - {"pip", "setuptools"})}


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__.partition("\n")[0])
    parser.add_argument("command", choices=("refresh", "latest", "oldest"))
    parser.add_argument("pytest_arguments", nargs=argparse.REMAINDER)
    options = parser.parse_args()
    with tempfile.TemporaryDirectory(prefix="syncpoint-dependencies-") as directory:
        python = _create_environment(Path(directory), oldest=options.command == "oldest")
        versions = _installed_versions(python)
        if options.command == "refresh":
            lines = (f"{name}=={version}\n" for name, version in versions.items())
            CONSTRAINTS.write_text(HEADER + "".join(lines))
            return 0
        names = sorted(canonicalize_name(r.name) for r in declared_requirements(development=False))
        names += FRAMEWORKS
        print("Testing with", ", ".join(f"{name} {versions[name]}" for name in names), flush=True)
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
        ]
        return subprocess.run([*pytest, *(options.pytest_arguments or DRIVER_TESTS)]).returncode


if __name__ == "__main__":
    sys.exit(main())
