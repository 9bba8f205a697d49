"""The lock waits that a crashed member reported disturb no command, also of 0.9.0."""

from __future__ import annotations

import json

import pytest

from tests.released.versions import run
from tests.support.coordinator.deadlock_detection import detects_deadlocks

pytestmark = detects_deadlocks

LOGS = ("sqlite", "postgresql", "paxos", "etcd", "zookeeper", "consul")
CRASH = """
import asyncio, os
from syncpoint import Coordinator

async def main():
    async with Coordinator.from_config("syncpoint.toml") as coordinator:
        await coordinator._require_engine().members.publish_waits(b"\\xff left behind")
        os._exit(0)

asyncio.run(main())
"""


@pytest.mark.long
@pytest.mark.parametrize("log_url", LOGS, indirect=True)
@pytest.mark.parametrize("release", ["0.9.0", "present"], indirect=True)
def test_waits_of_crashed_member_disturb_neither_check_nor_copy(
    log_url, release, present, tmp_path
):
    (tmp_path / "syncpoint.toml").write_text(f'cluster = "shop"\nlog = "{log_url}"\n')
    run(present, "-c", CRASH, cwd=tmp_path)
    # A server for tests may have settings that must change.
    report = run(release, "-m", "syncpoint", "check", "--json", cwd=tmp_path, codes=(0, 2))
    findings = {item["subject"]: item["level"] for item in json.loads(report)["log"]["findings"]}
    assert not findings.keys() & {"other keys", "deadlocks"}
    assert findings.get("log", "ok") == "ok", "a key-value log would be noted as restored"
    run(release, "-m", "syncpoint", "log", "copy", log_url, "sqlite:///copy.db", cwd=tmp_path)
