"""The children of a step do not inherit the signal handling of the command that runs it."""

from __future__ import annotations

import json
import os
import shutil
import subprocess
import sys
from contextlib import suppress
from pathlib import Path
from signal import SIGINT, SIGKILL, SIGTERM

import pytest

from syncpoint import Coordinator, Sagas
from tests.support.waiting import PATIENCE, until

INTERRUPTED = 3
HANDLED = 4


@pytest.fixture
def start_command(tmp_path):
    shutil.copy(Path(__file__).with_name("forking_app.py"), tmp_path)
    processes = []

    def start(command: str, **variables: str) -> subprocess.Popen:
        program = Path(sys.executable).with_name("syncpoint")
        argv = [program, *command.split(), "--app", "forking_app:coordinator"]
        environment = os.environ | variables
        processes.append(subprocess.Popen(argv, cwd=tmp_path, env=environment, process_group=0))
        return processes[-1]

    yield start
    for process in processes:
        with suppress(ProcessLookupError, PermissionError):
            os.killpg(process.pid, SIGKILL)
        process.wait()


@pytest.mark.parametrize("own_handler", ["", "yes"])
async def test_signal_to_child_of_step_ends_only_the_child(tmp_path, start_command, own_handler):
    terminated = HANDLED if own_handler else -SIGTERM
    coordinator = Coordinator(f"sqlite:///{tmp_path}/log.db", cluster="shop")
    sagas = Sagas(coordinator, service="shop", run=False)
    async with coordinator:
        process = start_command("worker", OWN_HANDLER=own_handler)
        for saga in ("synchronous", "asynchronous"):
            await sagas.enqueue(saga, {})
            report = tmp_path / f"{saga}.json"
            await until(lambda report=report: report.exists() or process.poll() is not None)
            assert process.poll() is None
            assert json.loads(report.read_text()) == {
                "terminated": terminated,
                "interrupted": INTERRUPTED,
                "terminated at once": [terminated],
                "programs": [-SIGTERM, -SIGTERM],
                "masks": [[SIGINT], [SIGINT]],
            }
    process.terminate()
    assert process.wait(PATIENCE) == 0
