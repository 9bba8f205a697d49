"""Command logging while a server is down: each warning once, in the requested format."""

from __future__ import annotations

import json
import subprocess
import sys
from collections import Counter
from pathlib import Path

import pytest

from syncpoint._demo.apps.transfer import BETWEEN_COMMITS
from syncpoint._operations.cli import main
from tests.integration.commands.running import crash, stopped
from tests.support.coordinator.demo_databases import DatabaseEnvironment
from tests.support.marks import long


@pytest.mark.parametrize("command", [("recover", "--wait"), long(("drain", "--timeout"))])
def test_stderr_is_json_without_repeated_warnings(
    command: tuple[str, str], config: Path, stage: DatabaseEnvironment
) -> None:
    """The coordinator is reopened every second, which must not repeat the warnings."""
    crash(config, BETWEEN_COMMITS)
    with stopped(stage.ledger):
        arguments = (*command, "3", "--config", str(config), "--log-format", "json")
        process = subprocess.run(
            [sys.executable, "-m", "syncpoint", *arguments], capture_output=True, text=True
        )
    assert process.returncode == 3, process.stderr
    events = Counter(json.loads(line)["what"] for line in process.stderr.splitlines())
    assert events["complaint"] == 1 and events["told"] >= 1
    assert main(["recover", "--config", str(config)]) == 0
