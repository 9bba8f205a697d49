"""The commands of an operator who has only the log and the payload keys."""

from __future__ import annotations

import os
import subprocess
import sys

from tests.faults.torture.slots import ROOT
from tests.faults.torture.soak.environment import SoakEnvironment
from tests.faults.torture.soak.model import SETTINGS
from tests.support.waiting import PATIENCE


def run_command(stage: SoakEnvironment, *arguments: str) -> subprocess.CompletedProcess[str]:
    """Run `syncpoint` with these arguments and `--json`, whatever its exit code."""
    lines = [
        'cluster = "shop"',
        f'log = "{stage.log_url}"',
        *stage.write_operator_codec(),
        "[settings]",
    ]
    lines += [f"{name} = {value}" for name, value in SETTINGS.items()]
    (stage.folder / "syncpoint.toml").write_text("\n".join(lines))
    return subprocess.run(
        [sys.executable, "-m", "syncpoint", *arguments, "--json", "--config", "syncpoint.toml"],
        cwd=stage.folder,
        env={**os.environ, "PYTHONPATH": str(ROOT)},
        capture_output=True,
        text=True,
        timeout=PATIENCE,
    )
