"""Run commands and programs, and create the situations that the commands inspect."""

from __future__ import annotations

import asyncio
import json
import os
import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import pytest

from syncpoint._demo.apps.transfer import BETWEEN_COMMITS, build_service
from syncpoint._demo.environment import DemoDatabase
from syncpoint._operations import cli
from syncpoint.testing import crash_at
from tests.support.coordinator.demo_databases import ACCOUNT, AMOUNT
from tests.support.tools import ROOT

ENVIRONMENT = {
    **os.environ,
    "PYTHONPATH": str(ROOT),
    "PYTHONUNBUFFERED": "1",
    "COLUMNS": "100",
    "NO_COLOR": "1",
}


def run_python(
    *arguments: str, cwd: Path = ROOT, **environment: str
) -> subprocess.CompletedProcess[str]:
    return subprocess.run(
        [sys.executable, *arguments],
        capture_output=True, text=True, check=False, env={**ENVIRONMENT, **environment}, cwd=cwd,
    )  # fmt: skip


def run_json(config: Path, capsys: pytest.CaptureFixture[str], *arguments: str) -> dict[str, Any]:
    """Run a command with --json and return its one line, adding the exit code if it is missing."""
    capsys.readouterr()
    code = cli.main([*arguments, "--config", str(config), "--json"])
    output = capsys.readouterr().out
    assert output.count("\n") == 1
    report: dict[str, Any] = {"exit_code": code} | json.loads(output)
    assert report["exit_code"] == code
    return report


async def run_in_thread(*arguments: str) -> int:
    """Run a command while this thread's event loop serves a coordinator."""
    return await asyncio.to_thread(cli.main, list(arguments))


def crash(config: Path, point: str) -> None:
    """Leave what `kill_at(*service(config, point))` leaves, without starting a process."""

    async def transfer_and_crash() -> None:
        coordinator, transfer = build_service(config, slow=point == BETWEEN_COMMITS)
        await coordinator.open()
        async with crash_at(coordinator, point):
            await transfer(ACCOUNT, ACCOUNT, AMOUNT)

    asyncio.run(transfer_and_crash())


@contextmanager
def stopped(database: DemoDatabase) -> Iterator[None]:
    """Stop a database's server during the block."""
    database.server.stop()
    try:
        yield
    finally:
        database.server.start()
