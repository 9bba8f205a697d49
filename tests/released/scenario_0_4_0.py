"""Run the bakery of 0.4.0 on any version."""

from __future__ import annotations

import json
import signal
from pathlib import Path

from tests.released.processes import Process
from tests.released.service import Service
from tests.released.versions import RELEASE_0_4_0

WITHOUT_BACKUP = "killed"
"""The data directory with the SQLite log as the killed processes left it."""
SCHEDULE_FIELDS = (
    "name",
    "function",
    "service",
    "cron",
    "timezone",
    "catch_up",
    "overlap",
    "state",
    "next_ms",
    "last_saga",
    "last_ms",
)
"""The fields that 0.4.0 lists for a schedule."""
RECORDED = {"BAKERY_WAIT": "75"}
"""A wait that is long enough to unload a saga, and is over when a test reads the data."""


class Bakery(Service):
    """The service in `0.4.0/bakery.py`."""

    release = RELEASE_0_4_0
    app = "bakery:coordinator"

    def leave(self, version: Path) -> None:
        """Run a worker and then a client, each of which kills itself with work unfinished."""
        program = self.programs / "leave.py"
        for is_client in ("", "yes"):
            self.run(version, program, codes=(-signal.SIGKILL,), BAKERY_CLIENT=is_client)

    def finish(self, version: Path) -> None:
        """Finish the work and check every result."""
        self._drop_later_schedule_fields()
        assert self.run(version, RELEASE_0_4_0 / "finish.py") == "done\n"

    def _drop_later_schedule_fields(self) -> None:
        """`finish.py` compares every listed field, and releases may add fields to a listing."""
        path = self.folder / "listings.json"
        listings = json.loads(path.read_text())
        for name, schedule in listings["schedules"].items():
            listings["schedules"][name] = {field: schedule[field] for field in SCHEDULE_FIELDS}
        path.write_text(json.dumps(listings))

    def start(self, version: Path, **more: str) -> Process:
        """Start a process that runs the `COMMANDS` of `serve.py`."""
        variables = self.variables | more
        program = RELEASE_0_4_0 / "serve.py"
        return Process(
            version, program, cwd=self.folder, variables=variables, programs=RELEASE_0_4_0
        )
