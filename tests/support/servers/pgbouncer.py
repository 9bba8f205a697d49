"""A real pgbouncer in front of a test's databases, with its default settings unless overridden.

It uses the installed program, or Debian's package unpacked into the user's cache.
"""

from __future__ import annotations

import os
import shutil
import tempfile
from collections.abc import Mapping, Sequence
from pathlib import Path

from psycopg.conninfo import conninfo_to_dict

from syncpoint.coordinator.embedded import downloads
from syncpoint.coordinator.embedded.process import ClusterNode, EmbeddedCluster, free_ports
from syncpoint.coordinator.errors import ConfigurationError
from syncpoint.coordinator.runtime.posix import cache_directory, exclusive_file_lock
from tests.support.servers.ports import is_listening

VARIABLE = "SYNCPOINT_PGBOUNCER"


def find_program() -> Path:
    """Return pgbouncer's path, unpacking it if necessary, or raise `ConfigurationError`."""
    if override := os.environ.get(VARIABLE):
        return Path(override)
    search_path = os.pathsep.join([os.environ.get("PATH", ""), "/usr/sbin", "/usr/local/sbin"])
    if path := shutil.which("pgbouncer", path=search_path):
        return Path(path)
    target = _package_directory()
    with exclusive_file_lock(target.with_suffix(".lock")):
        if not target.exists():
            try:
                with tempfile.TemporaryDirectory(dir=target.parent) as fresh:
                    downloads.unpack_debian_package("pgbouncer", Path(fresh)).rename(target)
            except ConfigurationError as error:
                raise ConfigurationError(
                    f"pgbouncer is not available ({error}): install it, or set {VARIABLE}"
                ) from error
    return target / "usr" / "sbin" / "pgbouncer"


def _package_directory() -> Path:
    return cache_directory() / "pgbouncer-debian"


class Pgbouncer(EmbeddedCluster[ClusterNode]):
    """One pgbouncer in front of databases. `settings` go into its [pgbouncer] section."""

    def __init__(self, urls: Sequence[str], settings: Mapping[str, str] | None = None) -> None:
        super().__init__("pgbouncer", [ClusterNode(self, 1)])
        self._databases = [conninfo_to_dict(url) for url in urls]
        self._settings = dict(settings or {})
        self._program: Path | None = None

    @property
    def urls(self) -> list[str]:
        """The URLs of the same databases through pgbouncer, in the same order."""
        user = self._databases[0]["user"]
        address = self[0].address
        return [f"postgresql://{user}@{address}/d{index}" for index in range(len(self._databases))]

    def prepare(self) -> None:
        self._program = self._program or find_program()

    def _configure(self) -> None:
        (self[0].port,) = free_ports(1)
        directory = self[0]._directory
        databases = [
            f"d{index} = host=127.0.0.1 port={database['port']} dbname={database['dbname']}"
            for index, database in enumerate(self._databases)
        ]
        # Each server has a different password, so it is set per database.
        databases = [
            f"{line} user={database['user']} password={database['password']}"
            for line, database in zip(databases, self._databases, strict=True)
        ]
        settings = {
            "listen_addr": "127.0.0.1",
            "listen_port": str(self[0].port),
            "unix_socket_dir": "",
            "auth_type": "trust",
            "auth_file": str(directory / "users"),
            **({"user": "nobody"} if os.getuid() == 0 else {}),  # it refuses to run as root
            **self._settings,
        }
        lines = [f"{name} = {value}" for name, value in settings.items()]
        (directory / "users").write_text(f'"{self._databases[0]["user"]}" ""\n')
        (directory / "ini").write_text(
            "\n".join(["[databases]", *databases, "[pgbouncer]", *lines, ""])
        )

    def _command(self, server: ClusterNode) -> Sequence[str]:
        assert self._program is not None
        libraries = {
            str(library.parent) for library in _package_directory().glob("usr/lib/*/*.so*")
        }
        path = f"LD_LIBRARY_PATH={os.pathsep.join(sorted(libraries))}"
        return ["env", *([path] if libraries else []), str(self._program), "ini"]

    def _wait_until_ready(self, servers: Sequence[ClusterNode], deadline: float) -> None:
        (server,) = servers
        server.wait_until(lambda: is_listening(server.port), deadline, "pgbouncer")
