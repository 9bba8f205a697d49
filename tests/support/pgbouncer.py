"""A real pgbouncer between a test and its databases, with its own defaults unless told otherwise.

The program is this machine's, or Debian's package, unpacked once into the user's cache.
"""

from __future__ import annotations

import os
import shutil
import socket
import tempfile
import time
from collections.abc import Mapping, Sequence
from contextlib import suppress
from pathlib import Path

from psycopg.conninfo import conninfo_to_dict

from syncpoint.coordinator.embedded import debian
from syncpoint.coordinator.embedded.process import (
    MAX_START_SECONDS,
    ClusterNode,
    EmbeddedCluster,
    free_ports,
)
from syncpoint.coordinator.errors import ConfigurationError
from syncpoint.coordinator.runtime.files import cache_directory, exclusive_file_lock

VARIABLE = "SYNCPOINT_PGBOUNCER"


def find_program() -> Path:
    """The program, unpacked first if need be; `ConfigurationError` says the ways out."""
    if named := os.environ.get(VARIABLE):
        return Path(named)
    folders = os.pathsep.join([os.environ.get("PATH", ""), "/usr/sbin", "/usr/local/sbin"])
    if found := shutil.which("pgbouncer", path=folders):
        return Path(found)
    target = _unpacked()
    with exclusive_file_lock(target.with_suffix(".lock")):
        if not target.exists():
            try:
                with tempfile.TemporaryDirectory(dir=target.parent) as fresh:
                    debian.unpack("pgbouncer", Path(fresh)).rename(target)
            except ConfigurationError as error:
                raise ConfigurationError(
                    f"no pgbouncer can be had here ({error}): install it, or name it in {VARIABLE}"
                ) from error
    return target / "usr" / "sbin" / "pgbouncer"


def _unpacked() -> Path:
    return cache_directory() / "pgbouncer-debian"


class Pgbouncer(EmbeddedCluster[ClusterNode]):
    """One pgbouncer in front of databases. `settings` are of its section [pgbouncer]."""

    def __init__(self, urls: Sequence[str], settings: Mapping[str, str] | None = None) -> None:
        super().__init__("pgbouncer", [ClusterNode(self, 1)])
        self._databases = [conninfo_to_dict(url) for url in urls]
        self._settings = dict(settings or {})
        self._program: Path | None = None

    @property
    def urls(self) -> list[str]:
        """Of the same databases through it, in the same order."""
        user = self._databases[0]["user"]
        address = self[0].address
        return [f"postgresql://{user}@{address}/d{at}" for at in range(len(self._databases))]

    def prepare(self) -> None:
        self._program = self._program or find_program()

    def _configure(self) -> None:
        (self[0].port,) = free_ports(1)
        folder = self[0]._directory
        databases = [
            f"d{at} = host=127.0.0.1 port={each['port']} dbname={each['dbname']}"
            for at, each in enumerate(self._databases)
        ]
        # Of several servers each has its own password, so it stands with the database.
        databases = [
            f"{line} user={each['user']} password={each['password']}"
            for line, each in zip(databases, self._databases, strict=True)
        ]
        settings = {
            "listen_addr": "127.0.0.1",
            "listen_port": str(self[0].port),
            "unix_socket_dir": "",
            "auth_type": "trust",
            "auth_file": str(folder / "users"),
            **({"user": "nobody"} if os.getuid() == 0 else {}),  # it refuses to run as root
            **self._settings,
        }
        lines = [f"{name} = {value}" for name, value in settings.items()]
        (folder / "users").write_text(f'"{self._databases[0]["user"]}" ""\n')
        (folder / "ini").write_text(
            "\n".join(["[databases]", *databases, "[pgbouncer]", *lines, ""])
        )

    def _command(self, server: ClusterNode) -> Sequence[str]:
        assert self._program is not None
        libraries = {str(each.parent) for each in _unpacked().glob("usr/lib/*/*.so*")}
        path = f"LD_LIBRARY_PATH={os.pathsep.join(sorted(libraries))}"
        return ["env", *([path] if libraries else []), str(self._program), "ini"]

    def _wait_until_ready(self, servers: Sequence[ClusterNode], give_up: float) -> None:
        (server,) = servers
        while True:
            with suppress(OSError), socket.create_connection(("127.0.0.1", server.port), 1.0):
                return
            if not server.is_running or time.monotonic() > give_up:
                raise ConfigurationError(
                    f"pgbouncer does not serve within {MAX_START_SECONDS:g} s: {server.complaint()}"
                )
            time.sleep(0.01)
