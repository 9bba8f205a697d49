"""What a command logs while a server is down: each complaint once, and every line as was asked."""

from __future__ import annotations

import json
import subprocess
import sys
from collections import Counter
from pathlib import Path

import pytest

from syncpoint._demo.apps.transfer import BETWEEN_COMMITS
from syncpoint._demo.kill import kill_at
from syncpoint.coordinator.cli import main
from tests.support.stage import DatabaseStage, service


@pytest.mark.parametrize("command", [("recover", "--wait"), ("drain", "--timeout")])
def test_stderr_is_json_and_repeats_nothing(
    command: tuple[str, str], config: Path, stage: DatabaseStage
) -> None:
    """The coordinator is opened anew each second, which is no reason to say it all again."""
    kill_at(*service(config, BETWEEN_COMMITS))
    stage.ledger.server.stop()
    try:
        arguments = (*command, "3", "--config", str(config), "--log-format", "json")
        done = subprocess.run(
            [sys.executable, "-m", "syncpoint", *arguments], capture_output=True, text=True
        )
    finally:
        stage.ledger.server.start()
    assert done.returncode == 3, done.stderr
    whats = Counter(json.loads(line)["what"] for line in done.stderr.splitlines())
    assert whats["complaint"] == 1 and whats["told"] >= 1
    assert main(["recover", "--config", str(config)]) == 0
