"""Run a recorded service on any version, and back up and restore its data."""

from __future__ import annotations

import json
import os
import subprocess
from collections.abc import Sequence
from pathlib import Path

from syncpoint.participants.postgres.embedded import EmbeddedServer, find_binaries
from tests.released.versions import run

SQLITE_LOG = "sqlite:///log.db"
BACKUP_LOGS = ("sqlite", "postgresql")
"""The backends with a recorded backup, each in a data directory of that name."""


class Service:
    """A recorded service's data directory, decision log and environment variables."""

    release: Path
    app: str

    def __init__(self, folder: Path, log_url: str = SQLITE_LOG, **variables: str) -> None:
        folder.mkdir(parents=True, exist_ok=True)
        self.folder = folder
        self.programs = self.release
        self.variables = {"LOG_URL": log_url, **variables}

    def add_databases(self, server: EmbeddedServer, prefix: str, log: str) -> None:
        """Create two empty databases. If `log` is "postgresql", the first holds the log."""
        for name in ("stock", "ledger"):
            self.variables[f"{name.upper()}_URL"] = server.create_database(f"{prefix}_{name}")
        if log == "postgresql":
            self.variables["LOG_URL"] = self.variables["STOCK_URL"]
        self.variables["PATH"] = f"{find_binaries(server.major)}{os.pathsep}{os.environ['PATH']}"

    def back_up(self, version: Path) -> None:
        """Dump the databases and the log into the directory `backup`."""
        self.run_command(version, "backup", "dump", "backup")

    def restore(self, version: Path, *restore_options: str) -> None:
        """Restore the directory `backup` as the manual describes."""
        manifest = self.folder / "backup/manifest.json"
        for part in json.loads(manifest.read_text())["parts"]:
            if part["participants"]:
                url = self.variables[f"{part['name'].upper()}_URL"]
                options = ("--single-transaction", "--no-owner", "--no-acl", "--dbname", url)
                command = ["pg_restore", *options, *restore_options, manifest.parent / part["file"]]
                subprocess.run(command, env=os.environ | self.variables, check=True)
        self.run_command(version, "log", "restored", "--manifest", manifest)

    def run_command(
        self, version: Path, *arguments: str | Path, codes: Sequence[int] = (0,)
    ) -> str:
        """Run an operator's command, which must exit with one of `codes`; return its output."""
        return self.run(version, "-m", "syncpoint", *arguments, "--app", self.app, codes=codes)

    def run(
        self, version: Path, *arguments: str | Path, codes: Sequence[int] = (0,), **more: str
    ) -> str:
        """Run Python in the data directory with `more` variables, and return its output."""
        return run(
            version,
            *arguments,
            cwd=self.folder,
            codes=codes,
            variables=self.variables | more,
            programs=self.programs,
        )
