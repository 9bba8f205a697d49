"""A forked child process, and a process that exits with an open coordinator."""

from __future__ import annotations

import os
import subprocess
import sys

import pytest


@pytest.mark.skipif(not hasattr(os, "fork"), reason="forking is what is tested")
def test_forked_child_must_open_its_own_coordinator() -> None:
    program = """
import os, warnings
warnings.simplefilter("ignore")
from syncpoint import Coordinator, TransactionError
from syncpoint.participants.memory import Memory
stock = Memory("stock")
shop = Coordinator("memory:", cluster="shop", participants=[stock])
write = shop.transactional(lambda: stock.blocking.put("a", os.getpid()))
write()
child = os.fork()
if child == 0:
    try:
        write()
    except TransactionError as error:
        assert "fork" in str(error), error
        shop.blocking.open()
        write()
        os._exit(0 if stock.committed == {"a": os.getpid()} else 1)
    os._exit(2)
assert os.waitpid(child, 0)[1] == 0
write()
"""
    done = subprocess.run(
        [sys.executable, "-c", program], capture_output=True, text=True, timeout=60, check=False
    )
    assert (done.returncode, done.stderr) == (0, "")


def test_coordinator_closes_at_process_exit() -> None:
    program = """
import logging
logging.basicConfig(level=logging.INFO, format="%(message)s")
from syncpoint import Coordinator
from syncpoint.participants.memory import Memory
stock = Memory("stock")
shop = Coordinator("memory:", cluster="shop", participants=[stock])
shop.transactional(lambda: stock.blocking.put("a", 1))()
real = stock.close
async def close():
    await real()
    print("closed")
stock.close = close
"""
    done = subprocess.run(
        [sys.executable, "-c", program], capture_output=True, text=True, timeout=60, check=False
    )
    assert (done.returncode, done.stdout) == (0, "closed\n")
    assert "Traceback" not in done.stderr


FORKING_PROGRAM = """
import asyncio, os
from syncpoint.coordinator.runtime import loop_thread

loop_thread.IDLE_SECONDS = 300
loop = asyncio.new_event_loop()
loop.run_until_complete(loop_thread.run_in_thread(os.getpid))
if os.fork():
    os._exit(os.waitstatus_to_exitcode(os.wait()[1]))
loop.run_until_complete(asyncio.wait_for(loop_thread.run_in_thread(os.getpid), 60))
"""


def test_run_in_thread_works_on_a_loop_inherited_from_the_parent_process():
    subprocess.run([sys.executable, "-c", FORKING_PROGRAM], check=True, timeout=200)
