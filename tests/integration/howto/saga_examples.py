"""Find and run the code blocks of the saga pages."""

from __future__ import annotations

import secrets
import shlex
import subprocess
import sys
from pathlib import Path
from typing import Any

import pytest

from syncpoint.participants.postgres.embedded import EmbeddedServer
from tests.integration.howto.page import DOCS, blocks
from tests.support.waiting import PATIENCE


def export_new_log(server: EmbeddedServer, monkeypatch: pytest.MonkeyPatch) -> None:
    """Point `SYNCPOINT_LOG`, which the examples read, at an empty database."""
    monkeypatch.setenv("SYNCPOINT_LOG", server.create_database(f"log{secrets.token_hex(6)}"))


def read_example(page: str, language: str, containing: str) -> str:
    text = (DOCS / page).read_text("utf-8")
    [example] = [block for block in blocks(text, language) if containing in block]
    return example


def run_command(directory: Path, command: str) -> str:
    program, *arguments = shlex.split(command)
    words = [str(Path(sys.executable).with_name(program)), *arguments]
    return subprocess.check_output(words, cwd=directory, text=True, timeout=PATIENCE)


def run_example(page: str, containing: str, names: dict[str, Any]) -> None:
    names["__name__"] = "example"
    exec(compile(read_example(page, "python", containing), page, "exec", dont_inherit=True), names)
