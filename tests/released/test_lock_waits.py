"""Release 0.3.0 shares a log that holds reports of lock waits, and `check` names its processes."""

from __future__ import annotations

import asyncio
import json
import subprocess

import pytest

from syncpoint import Coordinator, Settings
from syncpoint._operations.admin.check import run_checks
from syncpoint.coordinator.description import CycleMember
from syncpoint.participants.http.messages import MessageSigner, VotesMessage
from tests.released.versions import command, environment, run
from tests.support.coordinator.deadlock_detection import detects_deadlocks
from tests.support.marks import long_except

pytestmark = detects_deadlocks

LOGS = ("sqlite", "postgresql", "paxos", "etcd", "zookeeper", "consul")
SERVICE = """
import asyncio, sys
from syncpoint import Coordinator

async def main():
    async with Coordinator.from_config("syncpoint.toml") as coordinator:
        async with coordinator.transaction() as transaction:
            assert transaction.id
        print(coordinator.engine().member, flush=True)
        await asyncio.to_thread(sys.stdin.read)

asyncio.run(main())
"""
CRASH = """
import asyncio, os
from syncpoint import Coordinator

async def main():
    async with Coordinator.from_config("syncpoint.toml") as coordinator:
        await coordinator.engine().members.publish_waits(b"\\xff left behind")
        os._exit(0)

asyncio.run(main())
"""
READ_VOTES = """
import sys
from syncpoint.participants.http.messages import MessageSigner, VotesMessage

votes = MessageSigner(sys.argv[1]).verify(sys.argv[2], VotesMessage)
print(votes.refusal, votes.retryable)
"""


async def find_hidden_waits(log_url):
    report = await run_checks(Coordinator(log_url, cluster="shop"))
    return "".join(item.message for item in report.log.findings if item.subject == "deadlocks")


@pytest.mark.parametrize("log_url", long_except(LOGS, "sqlite"), indirect=True)
async def test_old_member_ignores_waits_and_is_named_by_check(log_url, v0_3_0, tmp_path):
    (tmp_path / "syncpoint.toml").write_text(f'cluster = "shop"\nlog = "{log_url}"\n')
    switched_off = Coordinator(log_url, cluster="shop", settings=Settings(deadlock_timeout=0))
    async with Coordinator(log_url, cluster="shop") as new:
        await new.engine().members.publish_waits(b"\xff waits")
        assert await find_hidden_waits(log_url) == ""
        with await asyncio.to_thread(
            subprocess.Popen,
            command("-c", SERVICE),
            cwd=tmp_path,
            env=environment(v0_3_0),
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            text=True,
        ) as old:
            member = (await asyncio.to_thread(old.stdout.readline)).strip()
            async with switched_off:
                engine = switched_off.engine()
                message = await find_hidden_waits(log_url)
                assert f"{member} (pid {old.pid} on" in message and engine.member in message
                assert new.engine().member not in message
                assert await engine.members.read_waits() == {new.engine().member: b"\xff waits"}
            await asyncio.to_thread(old.communicate)
        assert old.returncode == 0
        assert list(await new.engine().log.incidents()) == []


@pytest.mark.long
@pytest.mark.parametrize("log_url", LOGS, indirect=True)
@pytest.mark.parametrize("release", ["0.3.0", "present"], indirect=True)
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


@pytest.mark.long
def test_old_caller_reads_votes_that_carry_a_cycle(v0_3_0, tmp_path):
    secret = "sixteen characters"
    votes = VotesMessage("a1", refusal="deadlock", retryable=True, cycle=(CycleMember("pay"),))
    header = MessageSigner(secret).sign(votes)
    assert run(v0_3_0, "-c", READ_VOTES, secret, header, cwd=tmp_path) == "deadlock True\n"
