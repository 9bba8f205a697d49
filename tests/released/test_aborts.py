"""Release 0.9.0 reads the heartbeats that serve an abort, and an abort ends its sessions."""

from __future__ import annotations

import asyncio
import json
from pathlib import Path

import pytest

from tests.released.processes import Process
from tests.released.versions import run
from tests.support.marks import long
from tests.support.operations import hanging_owner
from tests.support.operations.aborts import abort, find_published, owner_process, waiting_client
from tests.support.operations.hanging_owner import LOCK, create_coordinator, write_config
from tests.support.waiting import until

OWNER = Path(hanging_owner.__file__).read_text()
COMMAND = "import sys; from syncpoint._operations.cli import main; sys.exit(main(sys.argv[1:]))"


@pytest.mark.parametrize("log_url", [long("sqlite"), "postgresql"], indirect=True)
async def test_release_lists_a_running_transaction(v0_9_0, log_url, database, tmp_path):
    """The owner's heartbeat has an identified session, its own lock, and a killed member's work."""
    write_config(tmp_path, log_url, database)
    async with create_coordinator(log_url, database) as peer:
        members = peer._require_engine().members
        async with owner_process(log_url, database):
            killed = await find_published(peer)

        async def is_remembered():
            return any(each.silent_work for each in (await members.peek()).values())

        await until(is_remembered)
        async with owner_process(log_url, database):
            await find_published(peer, count=2)
            arguments = "-c", COMMAND, "list", "--json"
            output = await asyncio.to_thread(run, v0_9_0, *arguments, cwd=tmp_path)
    (listed,) = json.loads(output)["transactions"]
    assert listed["transaction"] != killed
    assert (listed["state"], listed["locks"]) == ("in-flight", [LOCK])


@pytest.mark.parametrize("log_url", ["postgresql"], indirect=True)
async def test_session_of_the_release_is_ended(v0_9_0, log_url, database, tmp_path):
    with Process(v0_9_0, "-c", OWNER, log_url, database, cwd=tmp_path, variables={}):
        async with create_coordinator(log_url, database) as operator:
            transaction = await find_published(operator, is_identified=False)
            async with waiting_client(database) as waiter:
                resolution = await abort(operator, transaction)
                assert [holder.lock for holder in resolution.holders] == [LOCK]
                assert "locks free" in resolution.left
                await waiter
