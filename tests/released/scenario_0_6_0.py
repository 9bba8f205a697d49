"""Run the market of 0.6.0 on any version."""

from __future__ import annotations

import json
import signal
import subprocess
from pathlib import Path

from syncpoint.participants.postgres.embedded import EmbeddedServer, find_binaries
from tests.released.service import Service
from tests.released.versions import RELEASE_0_6_0

STOPPED = "stopped"
"""The data directory with an SQLite log that has the sagas of `leave.py`."""
SEALED = "sealed"
"""The data directory with the dump of a sealed PostgreSQL log that has them, and the seal's id."""
DELEGATED = "delegated"
"""The data directory with an SQLite log that has a delegated commit, and the transaction's id."""
ID_FILE = "id.txt"
DUMP = "log.dump"


class Market(Service):
    """The services in `0.6.0/market.py`."""

    release = RELEASE_0_6_0
    app = "market:coordinator"

    def leave(self, version: Path) -> None:
        """Leave sagas waiting, parked and queued."""
        self.run(version, self.programs / "leave.py")

    def finish(self, version: Path) -> None:
        """Finish the sagas, and check every result."""
        assert self.run(version, self.programs / "finish.py") == "done\n"

    def interrupt_delegated_commit(self, version: Path, point: str) -> str:
        """Kill a slow transaction's process at a failpoint, and return the transaction's id."""
        program = self.programs / "delegate.py"
        return self.run(version, program, point, codes=(-signal.SIGKILL,)).strip()

    def seal(self, version: Path) -> str:
        """Seal the log, and return the id of the seal."""
        return json.loads(self.run_command(version, "drain", "--seal-log", "--json"))["seal"]

    def dump_log(self, server: EmbeddedServer) -> None:
        """Copy a PostgreSQL log to `DUMP` as it is, including its seal."""
        self._run_client(server, "pg_dump", "--format=custom", "--file", DUMP)

    def load_log(self, server: EmbeddedServer) -> None:
        """Load `DUMP`. As after `pg_upgrade`, the log is then on a server with another identity."""
        self._run_client(server, "pg_restore", "--no-owner", "--no-acl", "--no-comments", DUMP)

    def _run_client(self, server: EmbeddedServer, name: str, *arguments: str) -> None:
        program = find_binaries(server.major) / name
        command = [program, "--dbname", self.variables["LOG_URL"], *arguments]
        subprocess.run(command, cwd=self.folder, check=True)
