"""The `etcd` binary: named by an environment variable, or built once and cached.

Only demos and tests need it. The current version is built from source with Go, because no Python
package index has it. Without Go, and for the older version that the tests use, Debian's package is
downloaded and unpacked, which needs no root. `SYNCPOINT_ETCD=debian` prefers that package, and so
avoids the build.
"""

from __future__ import annotations

import os
import shutil
import tempfile
from collections.abc import Callable
from pathlib import Path

from ..errors import ConfigurationError, one_line
from ..runtime.files import cache_directory, exclusive_file_lock, print_progress
from . import debian
from .downloads import retry_download

CURRENT, OLD = "3.7", "3.4"
ENV_VARIABLES = {CURRENT: "SYNCPOINT_ETCD", OLD: "SYNCPOINT_ETCD_3_4"}
PREFER_DEBIAN = "debian"
_MODULE = "go.etcd.io/etcd/server/v3"
_RELEASE = "3.7.3"


def find_etcd(version: str = CURRENT) -> Path:
    """Return the path of the etcd binary, building it first if necessary, which takes minutes.

    Raises `ConfigurationError` with the failed attempts and the possible fixes.
    """
    variable = ENV_VARIABLES[version]
    configured = os.environ.get(variable)
    if configured and configured != PREFER_DEBIAN:
        if not os.access(configured, os.X_OK) or not Path(configured).is_file():
            raise ConfigurationError(
                f"{variable} is {configured!r}, which is not an executable: set it to the "
                "path of etcd"
            )
        return Path(configured)
    cache = cache_directory()
    built, packaged = (f"etcd-{_RELEASE}", _build), ("etcd-debian", _unpack)
    sources = [packaged, built] if configured else [built, packaged]
    failures = []
    with exclusive_file_lock(cache / "etcd.lock"):
        for name, make in sources if version == CURRENT else [packaged]:
            target = cache / name
            try:
                if not target.exists():
                    _install(target, make)
                _check_version(target, version)
                return target
            except (OSError, ConfigurationError) as error:
                failures.append(one_line(error))
    raise ConfigurationError(
        f"cannot obtain etcd {version} ({'; '.join(failures)}): install Go and let this "
        f"machine reach its module proxy once, or set {variable} to the path of etcd"
    )


def _install(target: Path, make: Callable[[Path], Path]) -> None:
    """Produce the binary in a temporary directory, and rename it to `target` atomically."""
    with tempfile.TemporaryDirectory(dir=target.parent, ignore_cleanup_errors=True) as staging:
        program = make(Path(staging))
        program.chmod(0o755)
        program.rename(target)


def _build(directory: Path) -> Path:
    """Build etcd from source, in an empty module because `go install` rejects etcd's own."""
    if shutil.which("go") is None:
        raise ConfigurationError("there is no program `go`")
    print_progress(f"building etcd {_RELEASE} with Go, once: this takes some minutes")
    _run(directory, "go", "mod", "init", "syncpoint/etcd")
    retry_download(lambda: _run(directory, "go", "get", "-tool", f"{_MODULE}@v{_RELEASE}"))
    _run(directory, "go", "build", "-trimpath", "-ldflags=-s -w", "-o", "program", _MODULE)
    return directory / "program"


def _unpack(directory: Path) -> Path:
    """Unpack Debian's etcd package, and return the path of the binary."""
    return debian.unpack("etcd-server", directory) / "usr/bin/etcd"


def _run(directory: Path, *command: str) -> str:
    return debian.run(directory, *command, env={"CGO_ENABLED": "0"})


def _check_version(program: Path, version: str) -> None:
    """Check the version if the older one was requested. For the current one, any is accepted."""
    output = _run(program.parent, str(program), "--version")
    if version == OLD and f"Version: {OLD}." not in output:
        raise ConfigurationError(f"Debian has {one_line(output.partition('Git')[0])}")
