"""A lock's next holder sees the commits of a holder that was killed, or that runs 0.9.0."""

from __future__ import annotations

import signal

import pytest

from syncpoint import Coordinator, LockTimeout
from syncpoint.postgres import PostgreSQL
from tests.released.versions import run
from tests.support.servers.postgres import query
from tests.support.waiting import PATIENCE

BALANCE = "SELECT balance FROM account WHERE id = 'alice'"
KILLED_HOLDER = """
import os, signal, sys
from syncpoint import Coordinator
from syncpoint.coordinator.runtime import failpoint
from syncpoint.postgres import PostgreSQL

accounts = PostgreSQL("accounts", sys.argv[1])
coordinator = Coordinator("sqlite:///log.db", cluster="shop", participants=[accounts])
failpoint.install(lambda point: point == "commit:before" and os.kill(os.getpid(), signal.SIGKILL))
with coordinator.blocking.lock("alice"), coordinator.blocking.transaction() as transaction:
    print(transaction.id)  # a commit whose id is known has two phases
    accounts.blocking.connection().execute("UPDATE account SET balance = balance - 30")
"""
STALLED_HOLDER = """
import asyncio, os
from syncpoint import Coordinator
from syncpoint.testing import Memory

class Stalled(Memory):
    async def commit(self, branch):
        self.is_committing.set()
        await asyncio.Event().wait()

async def withdraw():
    async with coordinator.transaction():
        await store.put("balance", 70)

async def main():
    store.is_committing = asyncio.Event()
    async with coordinator:
        async with coordinator.lock("alice"):
            task = asyncio.create_task(withdraw())
            await store.is_committing.wait()
        os._exit(0)

store = Stalled("accounts")
coordinator = Coordinator("sqlite:///log.db", cluster="shop", participants=[store])
asyncio.run(main())
"""
LOCKER = """
import sys
from syncpoint import Coordinator

with Coordinator("sqlite:///log.db", cluster="shop").blocking as coordinator:
    with coordinator.lock(sys.argv[1]) as lock:
        print(lock.token)
"""


@pytest.mark.parametrize("release", ["0.9.0", "present"], indirect=True)
async def test_next_holder_sees_commit_of_killed_holder(release, database, tmp_path):
    run(release, "-c", KILLED_HOLDER, database, cwd=tmp_path, codes=(-signal.SIGKILL,))
    log = f"sqlite:///{tmp_path}/log.db"
    async with Coordinator(log, cluster="shop") as coordinator:
        with pytest.raises(LockTimeout, match="to commit in accounts"):
            async with coordinator.lock("alice"):
                pass
        recovering = Coordinator(
            log, cluster="shop", participants=[PostgreSQL("accounts", database)]
        )
        async with recovering, coordinator.lock("alice", wait=PATIENCE):
            assert query(database, BALANCE) == [(70,)]


async def test_release_by_0_9_0_delays_only_its_own_lock(v0_9_0, present, tmp_path):
    run(v0_9_0, "-c", STALLED_HOLDER, cwd=tmp_path)
    tokens = [int(run(each, "-c", LOCKER, "bob", cwd=tmp_path)) for each in (present, v0_9_0)]
    async with Coordinator(f"sqlite:///{tmp_path}/log.db", cluster="shop") as coordinator:
        async with coordinator.lock("bob") as lock:
            assert tokens[0] < tokens[1] < lock.token
        with pytest.raises(LockTimeout, match="to commit in accounts"):
            async with coordinator.lock("alice"):
                pass
