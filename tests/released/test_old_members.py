"""A live process that is older than the previous release is rejected; a killed one is not."""

from __future__ import annotations

import asyncio
import json
import re
import socket
from contextlib import ExitStack, contextmanager

import httpx
import pytest

from syncpoint import ConfigurationError, Coordinator
from syncpoint._operations.cli import main
from syncpoint.coordinator.log import open_log
from syncpoint.coordinator.members import detector
from syncpoint.coordinator.members.processes import ProcessIdentity
from tests.released.processes import Process
from tests.support.marks import long
from tests.support.waiting import until_blocking

MEMBER = """
import asyncio, json, os, sys
try:
    from syncpoint import Coordinator
except ImportError:  # 0.1.0
    from coordinator import Coordinator

async def main():
    async with Coordinator(sys.argv[1], cluster="shop"):
        await asyncio.to_thread(sys.stdin.readline)
        print(json.dumps({"result": os.getpid()}), flush=True)
        await asyncio.Event().wait()

asyncio.run(main())
"""
LOGS = ("sqlite", "postgresql", "etcd")


@pytest.fixture
def start_member(log_url, tmp_path):
    """Return a context manager that yields the pid of a release's member, and then kills it."""

    @contextmanager
    def start(release):
        with Process(release, "-c", MEMBER, log_url, cwd=tmp_path, variables={}) as process:
            yield process.call("wait until open")

    return start


@pytest.fixture
def run(log_url, tmp_path, capsys):
    """Return a function that runs a command, and returns its exit code and output."""
    config = tmp_path / "syncpoint.toml"
    config.write_text(f'cluster = "shop"\nlog = "{log_url}"\n[serve]\nfolder = "access"\n')

    def run_command(*arguments):
        capsys.readouterr()
        code = main([*arguments, "--config", str(config)])
        output, errors = capsys.readouterr()
        return code, json.loads(output) if "--json" in arguments else " ".join(errors.split())

    return run_command


def describe(pid, release):
    return f"(pid {pid} on {socket.gethostname()}) runs release {release}, which cannot share"


def list_release_findings(run):
    code, report = run("check", "--json")
    return code, [each for each in report["log"]["findings"] if each["subject"] == "releases"]


@pytest.mark.parametrize(
    ("release", "name", "log_url"),
    [
        *(("0.8.0", "0.8.0", log) for log in LOGS),
        ("0.4.0", "0.4.0", "postgresql"),  # its key does not move
        ("0.1.0", "0.3.0 or earlier", "sqlite"),
    ],
    indirect=["release", "log_url"],
)
def test_opening_fails_until_the_older_member_is_killed(release, name, log_url, start_member, run):
    coordinator = Coordinator(log_url, cluster="shop")
    with start_member(release) as pid:
        with pytest.raises(ConfigurationError) as raised, coordinator.blocking:
            pass
        assert describe(pid, name) in str(raised.value)
        assert str(raised.value).endswith("Fix: stop it, or upgrade it to 0.9.0 first")
        code, errors = run("recover")
        assert code == 2 and describe(pid, name) in errors
        (member,) = run("members", "--json")[1]["members"]  # the rejected ones have left
        assert (member["process"], member["release"]) == (pid, name)
    with coordinator.blocking:
        pass


@pytest.mark.parametrize("log_url", ["etcd"], indirect=True)
def test_stale_heartbeat_without_a_release_does_not_block_opening(
    v0_1_0, log_url, start_member, run
):
    with start_member(v0_1_0) as pid:
        # It counts as dead whenever the machine stalls it for a second.
        until_blocking(lambda: describe(pid, "0.3.0 or earlier") in run("recover")[1])
    assert run("recover")[0] == 0


@pytest.mark.parametrize("log_url", ["postgresql", long("etcd")], indirect=True)
def test_member_that_was_killed_on_another_host_does_not_block_recovery(
    v0_8_0, log_url, start_member, run, monkeypatch
):
    monkeypatch.setattr(detector, "identify_process", lambda: ProcessIdentity(1, "another host"))
    with start_member(v0_8_0) as pid:
        pass
    listed = asyncio.run(open_log(log_url)[1].peek())
    assert [heartbeat.process for heartbeat in listed.values()] == [pid]
    assert list_release_findings(run)[1] == []
    assert run("recover")[0] == 0


@pytest.mark.parametrize("log_url", LOGS, indirect=True)
def test_member_of_the_previous_release_is_accepted(v0_9_0, log_url, start_member, run):
    with start_member(v0_9_0), Coordinator(log_url, cluster="shop").blocking:
        assert list_release_findings(run)[1] == []


@pytest.mark.parametrize("log_url", ["postgresql"], indirect=True)
def test_check_and_daemon_report_an_older_member_that_starts_later(
    v0_8_0, present, log_url, start_member, run, tmp_path
):
    def read_state():
        alerts = client.get("/api/v1/overview").json()["alerts"]
        texts = [each["text"] for each in alerts if each["name"] == "unsupported release"]
        metrics = client.get("/metrics").text
        return len(texts), re.findall(r"^syncpoint_unsupported_members (.+)", metrics, re.MULTILINE)

    serve = "-m", "syncpoint", "serve", "--port", "0"
    with Coordinator(log_url, cluster="shop").blocking, ExitStack() as older:
        pid = older.enter_context(start_member(v0_8_0))
        code, (finding,) = list_release_findings(run)
        assert code == 2 and describe(pid, "0.8.0") in finding["message"]
        token = run("token", "create", "ann", "--role", "reader", "--json")[1]["token"]
        headers = {"Authorization": f"Bearer {token}"}
        with Process(present, *serve, cwd=tmp_path, variables={}) as daemon:
            url = until_blocking(lambda: re.search(r"listening on (\S+)", daemon.stderr()))[1]
            with httpx.Client(base_url=url, headers=headers, trust_env=False, timeout=60) as client:
                until_blocking(lambda: client.get("/readyz").is_success)
                until_blocking(lambda: read_state() == (1, ["1.0"]))
                assert describe(pid, "0.8.0") in client.get("/").text
                older.close()
                until_blocking(lambda: read_state() == (0, ["0.0"]))
