"""Locks whose holder has forked or exited."""

from __future__ import annotations

import asyncio
import os
import subprocess
import sys

import pytest

from syncpoint import Coordinator, LockLost, LockTimeout
from syncpoint.coordinator.members import kv
from syncpoint.coordinator.members.processes import ProcessIdentity, has_exited, identify_process
from tests.support.coordinator.lock_members import HOLDER, WATCHER, join
from tests.support.coordinator.optimistic_store import MemoryStoreState
from tests.support.virtual_time import virtual


@pytest.mark.parametrize("is_local", [True, False])
def test_holder_death_is_certain_only_on_its_own_machine(is_local, monkeypatch):
    with subprocess.Popen([sys.executable, "-c", ""]) as child:
        pass
    namespace = identify_process().namespace if is_local else "another machine"
    monkeypatch.setattr(kv, "identify_process", lambda: ProcessIdentity(child.pid, namespace))

    @virtual
    async def scenario():
        shelf = MemoryStoreState()
        watcher, holder = await join(shelf, WATCHER), await join(shelf, HOLDER)
        await holder.register_holder(3600)
        monkeypatch.undo()  # the watcher compares the holder's identity with its real one
        holder._keepalive_task.cancel()
        await asyncio.sleep(5)
        assert (await watcher.find_holder(HOLDER) is None) == (is_local and bool(namespace))
        await watcher.leave()

    scenario()


def test_zombie_process_has_exited():
    namespace = identify_process().namespace
    with subprocess.Popen([sys.executable, "-c", "input()"], stdin=subprocess.PIPE) as child:
        assert not has_exited(ProcessIdentity(child.pid, namespace))
        child.kill()
        os.waitid(os.P_PID, child.pid, os.WEXITED | os.WNOWAIT)
        assert has_exited(ProcessIdentity(child.pid, namespace)) == bool(namespace)


async def test_forked_child_does_not_own_lock() -> None:
    one, other = (Coordinator("memory:forked", cluster="a") for _ in range(2))
    async with one, other, one.lock("a") as lock:
        child = os.fork()
        if child == 0:
            try:
                _ = lock.token
            except LockLost as error:
                os._exit(7 if "parent" in str(error) else 1)
            os._exit(2)
        _, status = await asyncio.to_thread(os.waitpid, child, 0)
        assert os.waitstatus_to_exitcode(status) == 7
        with pytest.raises(LockTimeout):
            async with other.lock("a", wait=0):
                pass
