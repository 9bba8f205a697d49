"""Run the courier of 0.9.0 on any version."""

from __future__ import annotations

import signal
from pathlib import Path

from tests.released.scenario_0_8_0 import Kitchen
from tests.released.versions import RELEASE_0_9_0, install_release, is_release

RECORDED_PREFIX = "courier"
"""The name of the group in the recorded data, and the start of its topics' names."""
STILL_WAITING = 3
"""The exit code of `consumers retry` when no member has served its request."""
CONFIG = """
cluster = "courier"
log = "{LOG_URL}"
participants.stock = {{ kind = "postgresql", url = "{STOCK_URL}" }}

[participants.events]
kind = "kafka"
bootstrap_servers = "{KAFKA_SERVERS}"
outbox = "stock"
"""
SKIP_REQUEST = """
import asyncio
from courier import URL, coordinator, list_meals
from helpers import query, wait_until
from syncpoint.kafka import run_consumers

async def main():
    skipped = "SELECT 1 FROM syncpoint_retry_request WHERE strpos(topic, '(superseded)') > 0"
    async with coordinator, run_consumers(coordinator):
        await wait_until(lambda: query(URL, skipped))
    assert list_meals() == ["soup", "cake"]

asyncio.run(main())
"""


class Courier(Kitchen):
    """The service in `0.9.0/courier.py`, which has the database and the topics of a kitchen."""

    release = RELEASE_0_9_0
    app = "courier:coordinator"

    def leave(self, version: Path, point: str = "commit:after") -> None:
        """Leave a dead letter with a retry request, and kill a direct round at the failpoint."""
        program = self.programs / "leave.py"
        self.run_command(version, "schema", "--apply")
        self.run(version, program, "consume", SOLD_OUT="fish")
        self._request_retry(install_release(RELEASE_0_9_0))  # both versions serve its requests
        self.run(version, program, "publish", point, codes=(-signal.SIGKILL,))

    def finish(self, version: Path) -> None:
        """Run a member and a relay, and check every meal and receipt."""
        self.run_command(version, "outbox", "create", "events")  # the upgrade adds the trigger
        if not is_release(version):  # the cake has the key of the fish, and so supersedes it
            self.run(version, "-c", SKIP_REQUEST)
            self._request_retry(version, "--include-superseded")
        assert self.run(version, self.programs / "finish.py") == "done\n"

    def load_database(self) -> None:
        super().load_database()
        self.variables["NEW_BROKER"] = "yes"

    def _request_retry(self, version: Path, *more: str) -> None:
        # With `--app`, the command would run the handler itself.
        config = self.folder / "operator.toml"
        config.write_text(CONFIG.format(**self.variables))
        options = "--all", "--yes", "--reason=in stock", "--config", config, *more
        command = "consumers", "retry", self.group, *options
        self.run(version, "-m", "syncpoint", *command, codes=(STILL_WAITING,))
        config.unlink()
