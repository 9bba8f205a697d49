"""An application whose saga starts and signals child processes, and reports how they ended."""

from __future__ import annotations

import json
import multiprocessing
import os
import signal
import subprocess
import time
from concurrent.futures import ProcessPoolExecutor
from pathlib import Path

from syncpoint import Coordinator, Sagas

FORK = multiprocessing.get_context("fork")
INTERRUPTED = 3
HANDLED = 4

coordinator = Coordinator("sqlite:///log.db", cluster="shop")
sagas = Sagas(coordinator, service="shop")

if os.environ.get("OWN_HANDLER"):
    signal.signal(signal.SIGTERM, lambda *_: os._exit(HANDLED))


def wait_for(child: int) -> int:
    return os.waitstatus_to_exitcode(os.waitpid(child, 0)[1])


def raise_in_child(number: int) -> int:
    if child := os.fork():
        return wait_for(child)
    try:
        signal.raise_signal(number)
    except KeyboardInterrupt:
        os._exit(INTERRUPTED)
    finally:
        os._exit(0)


def terminate_new_child() -> int:
    if child := os.fork():
        os.kill(child, signal.SIGTERM)
        return wait_for(child)
    while True:
        time.sleep(0.01)  # timing: until the signal ends it
        # In a thread's child, CPython runs a handler only in a call that checks for signals.
        read_mask()


def terminate_program(**options) -> int:
    with subprocess.Popen(["sleep", "600"], **options) as process:
        process.terminate()
        return process.wait()


def read_mask() -> list[int]:
    return sorted(signal.pthread_sigmask(signal.SIG_BLOCK, ()))


def run_children(saga: str) -> None:
    report: dict[str, object] = {
        "terminated": raise_in_child(signal.SIGTERM),
        "interrupted": raise_in_child(signal.SIGINT),
        "terminated at once": list({terminate_new_child() for _ in range(10)}),
        "programs": [terminate_program(), terminate_program(preexec_fn=os.getpid)],
    }
    if not os.environ.get("OWN_HANDLER"):  # a Python handler can miss a signal before a lock wait
        with FORK.Pool(2) as pool:
            assert pool.map(abs, [-1, -2]) == [1, 2]
            pool.apply_async(signal.pause)
    previous = signal.pthread_sigmask(signal.SIG_SETMASK, [signal.SIGINT])
    with ProcessPoolExecutor(1, FORK) as executor:
        report["masks"] = [executor.submit(read_mask).result(), read_mask()]
    signal.pthread_sigmask(signal.SIG_SETMASK, previous)
    draft = Path("draft.json")
    draft.write_text(json.dumps(report))
    draft.rename(f"{saga}.json")


@sagas.step(harmless=True)
def fork_in_thread() -> None:
    run_children("synchronous")


@sagas.step(harmless=True)
async def fork_in_loop() -> None:
    run_children("asynchronous")


@sagas.saga
def synchronous() -> None:
    fork_in_thread()


@sagas.saga
async def asynchronous() -> None:
    await fork_in_loop()
