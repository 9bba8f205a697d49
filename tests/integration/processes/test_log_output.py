"""The log records that a command writes to its standard error."""

from __future__ import annotations

import json
import re
import subprocess
import sys
from pathlib import Path


def run(*options: str, serve_config: Path) -> tuple[str, str]:
    (serve_config / "syncpoint.toml").write_text('cluster = "shop"\nlog = "memory:"\n')
    command = [sys.executable, "-m", "syncpoint", "recover", *options]
    done = subprocess.run(command, cwd=serve_config, capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stderr
    return done.stdout, done.stderr


def test_command_logs_json_to_stderr(tmp_path: Path) -> None:
    output, errors = run(
        "--log-level", "info", "--log-format", "json", "--json", serve_config=tmp_path
    )
    json.loads(output)
    entries = [json.loads(line) for line in errors.splitlines()]
    assert [(record["logger"], record["level"], record["what"]) for record in entries] == [
        ("syncpoint.coordinator", "info", "opened"),
        ("syncpoint.coordinator", "info", "closed"),
    ]
    assert entries[0]["message"].startswith("open: cluster shop, ")


def test_command_logs_text(tmp_path: Path) -> None:
    _, errors = run("--log-level", "debug", serve_config=tmp_path)
    assert re.search(r"^\S+ \S+ INFO syncpoint\.coordinator: open: cluster shop", errors, re.M)
