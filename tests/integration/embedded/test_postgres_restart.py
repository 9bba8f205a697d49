"""An embedded PostgreSQL server starts again after a crash."""

from __future__ import annotations

import os
import signal
import subprocess
from pathlib import Path

import pytest

from syncpoint.participants.postgres.embedded import server_user
from tests.support.participants.postgres.private_server import PrivateServer
from tests.support.servers.postgres import query
from tests.support.waiting import until_blocking


def kill_from_outside(server):
    os.kill(server.process_id, signal.SIGKILL)
    until_blocking(lambda: not server.is_running)


@pytest.mark.parametrize("kill", [PrivateServer.kill, kill_from_outside])
def test_killed_server_starts_after_its_pid_was_reused(kill):
    with (
        PrivateServer() as server,
        subprocess.Popen(["cat"], stdin=subprocess.PIPE, user=server_user()) as other,
    ):
        ((directory,),) = query(server.url(), "SHOW data_directory")
        lock_file = Path(directory, "postmaster.pid")
        lock_file.write_text(
            lock_file.read_text().replace(str(server.process_id), str(other.pid), 1)
        )
        kill(server)
        assert query(server.start().url(), "SELECT 1") == [(1,)]
