"""Maven for tests: this machine's, or else conda-forge's, which brings a Java along."""

from __future__ import annotations

import os
import shutil

import pytest

from syncpoint._bench.transfers.narayana import NarayanaBaseline
from syncpoint.coordinator.embedded import conda
from syncpoint.coordinator.runtime.files import cache_directory


@pytest.fixture
def narayana_made(monkeypatch: pytest.MonkeyPatch) -> None:
    """What the benchmark makes with Maven is there, so that a test hears nothing of it."""
    if shutil.which("mvn") is None:
        programs = conda.ensure_installed("maven", "3.9", cache_directory()) / "bin"
        monkeypatch.setenv("PATH", f"{programs}{os.pathsep}{os.environ['PATH']}")
        monkeypatch.delenv("JAVA_HOME", raising=False)
    NarayanaBaseline()
