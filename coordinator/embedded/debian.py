"""Unpacking of Debian packages into a directory, without root and without installing them.

For demos and tests. If the machine has no package lists yet, as in a new container, they are
fetched into the same directory.
"""

from __future__ import annotations

import os
import shutil
import subprocess
from collections.abc import Iterator, Mapping
from pathlib import Path

from ..errors import ConfigurationError, one_line
from ..runtime.files import print_progress
from .downloads import retry_download


def unpack(package: str, directory: Path) -> Path:
    """Unpack a package and the libraries that it needs and this machine lacks.

    Returns the root of the unpacked files, inside `directory`. Raises `ConfigurationError` on
    failure.
    """
    if shutil.which("apt-get") is None or shutil.which("dpkg-deb") is None:
        raise ConfigurationError("Debian's apt-get and dpkg-deb are not available")
    print_progress(f"downloading Debian's package {package}, once")
    packages, unpacked = [package], directory / "unpacked"
    for name in packages:  # the list grows during the loop
        archive = _download(name, directory)
        run(directory, "dpkg-deb", "-x", str(archive), str(unpacked))
        packages += [library for library in _missing_libraries(archive) if library not in packages]
    return unpacked


def run(directory: Path, *command: str, env: Mapping[str, str] | None = None) -> str:
    """Run a command and return its stdout. Raises `ConfigurationError` with its last output."""
    finished = subprocess.run(
        command,
        cwd=directory,
        env={**os.environ, **(env or {})},
        capture_output=True,
        text=True,
        check=False,
    )
    if finished.returncode:
        output = (finished.stdout + finished.stderr).strip().splitlines()
        raise ConfigurationError(f"{' '.join(command[:3])}: {one_line(' '.join(output[-2:]))}")
    return finished.stdout


def _download(package: str, directory: Path) -> Path:
    """Download a package's archive, with fresh package lists if the machine's own fail."""
    try:
        run(directory, "apt-get", "download", package)
    except ConfigurationError:
        retry_download(lambda: _download_with_fresh_lists(package, directory))
    (archive,) = directory.glob(f"{package}_*.deb")
    return archive


def _download_with_fresh_lists(package: str, directory: Path) -> None:
    lists, cache = directory / "lists", directory / "cache"
    for path in (lists / "partial", cache / "archives" / "partial"):
        path.mkdir(parents=True, exist_ok=True)
    options = ("-o", f"Dir::State::Lists={lists}", "-o", f"Dir::Cache={cache}")
    run(directory, "apt-get", *options, "update")
    run(directory, "apt-get", *options, "download", package)


def _missing_libraries(archive: Path) -> Iterator[str]:
    depends = run(archive.parent, "dpkg-deb", "-f", str(archive), "Depends")
    for dependency in depends.split(","):
        name = dependency.partition("|")[0].partition("(")[0].strip().partition(":")[0]
        if name.startswith("lib") and not _is_installed(name):
            yield name


def _is_installed(package: str) -> bool:
    command = ["dpkg-query", "-W", "-f", "${db:Status-Status}", package]
    return subprocess.run(command, capture_output=True, check=False).stdout == b"installed"
