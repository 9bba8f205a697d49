"""Install the pinned dependencies of a recorded release into the user's cache."""

from __future__ import annotations

import hashlib
import importlib.util
import shutil
import subprocess
import sys
import sysconfig
import tempfile
import venv
from collections.abc import Callable
from functools import partial
from pathlib import Path

from syncpoint.coordinator.runtime.posix import cache_directory, exclusive_file_lock


def install_dependencies(release: Path) -> Path:
    """Install `release/requirements.txt` unless it is cached, and return the directory.

    Concurrent calls, also from other processes, install once. An interrupted installation is
    never used.

    Raises:
        RuntimeError: The installer failed. The message contains its output.
    """
    requirements = release / "requirements.txt"
    return build_once(
        cache_path("release-dependencies", requirements), partial(_install, requirements)
    )


def cache_path(kind: str, *inputs: Path) -> Path:
    """Return the place in the user's cache for an installation that is made from these files."""
    digest = hashlib.sha256(b"".join(path.read_bytes() for path in inputs)).hexdigest()[:16]
    # SOABI names the Python version and the platform, which compiled wheels depend on.
    return cache_directory() / kind / f"{sysconfig.get_config_var('SOABI')}-{digest}"


def build_once(target: Path, build: Callable[[Path], Path]) -> Path:
    """Create and return `target`, unless it exists. `build` makes it in a scratch directory."""
    if target.exists():
        return target
    target.parent.mkdir(exist_ok=True)
    with exclusive_file_lock(target.with_name(f"{target.name}.lock")):
        if not target.exists():
            with tempfile.TemporaryDirectory(dir=target.parent) as scratch:
                build(Path(scratch)).rename(target)
    return target


def _install(requirements: Path, scratch: Path) -> Path:
    packages = scratch / "packages"
    options = ["--quiet", "--no-deps", "--target", str(packages), "-r", str(requirements)]
    result = subprocess.run([*_installer(scratch), *options], capture_output=True, text=True)
    if result.returncode != 0:
        raise RuntimeError(f"could not install {requirements}: {result.stdout}{result.stderr}")
    return packages


def _installer(scratch: Path) -> list[str]:
    """Return an install command. Like `make setup`, prefer uv to pip."""
    if uv := shutil.which("uv"):
        return [uv, "pip", "install", "--compile-bytecode", "--python", sys.executable]
    python = sys.executable
    if importlib.util.find_spec("pip") is None:  # uv creates environments without pip
        venv.create(scratch / "installer", with_pip=True, symlinks=True)
        python = str(scratch / "installer/bin/python")
    return [python, "-m", "pip", "install", "--disable-pip-version-check"]
