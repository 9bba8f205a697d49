"""A step that stalls heartbeats stays with its third owner, unless that process dies."""

from __future__ import annotations

import os
import signal
import subprocess
import sys

import pytest

from tests.support.marks import long
from tests.support.servers.clusters import shared_log
from tests.support.waiting import until_blocking

# The step blocks until the worker's standard input is closed.
WORKER = """
import asyncio, ctypes, logging, os, sys
from syncpoint import Coordinator, Sagas
url, kind = sys.argv[1:]
logging.basicConfig()
coordinator = Coordinator(url, cluster="shop")
sagas = Sagas(coordinator, service="reports")

def hold_gil() -> None:
    os.write(1, b"called by %d\\n" % os.getpid())
    ctypes.PyDLL(None).getchar()

async def block() -> None:
    hold_gil()

send = sagas.step(pivot=True)(hold_gil if kind == "hold_gil" else block)

@sagas.saga
async def report() -> None:
    await send()

async def main():
    async with coordinator:
        await (await report.with_id("r").start()).result()
        os.write(1, b"finished\\n")
        await asyncio.Event().wait()
asyncio.run(main())
"""


@pytest.mark.parametrize(
    ("store", "kind", "kills"),
    [
        long("postgresql", "block", False),
        long("postgresql", "block", True),
        long("etcd", "hold_gil", False),
        long("paxos", "block", False),
    ],
)
def test_third_owner_keeps_a_blocking_step_while_it_lives(store, kind, kills, request, tmp_path):
    command = [sys.executable, "-c", WORKER, shared_log(store, request), kind]
    path = tmp_path / "output"
    workers = []

    def list_callers():
        lines = path.read_text().splitlines()
        return [int(line.split()[-1]) for line in lines if line.startswith("called by")]

    try:
        with path.open("a") as output:
            for _ in range(4):
                workers.append(
                    subprocess.Popen(command, stdin=subprocess.PIPE, stdout=output, stderr=output)
                )
                until_blocking(lambda: len(list_callers()) >= min(len(workers), 3))
        until_blocking(lambda: "keeps it" in path.read_text() or len(list_callers()) > 3)
        assert len(list_callers()) == 3
        if kills:
            os.kill(list_callers()[-1], signal.SIGKILL)
            until_blocking(lambda: len(list_callers()) == 4)
        for worker in workers:
            worker.stdin.close()
        until_blocking(lambda: "finished\n" in path.read_text())
        assert len(list_callers()) == 3 + kills
        blame = "block() blocked the event loop" if kind == "block" else "hold_gil(): declare"
        until_blocking(lambda: blame in path.read_text())
    finally:
        for worker in workers:
            with worker:
                worker.kill()
