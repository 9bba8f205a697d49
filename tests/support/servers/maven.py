"""Maven for tests: the installed one, or conda-forge's, which includes Java."""

from __future__ import annotations

import os
import shutil

import pytest

from syncpoint._bench.transfers.narayana import NarayanaBaseline
from syncpoint.coordinator.embedded import downloads
from syncpoint.coordinator.runtime.posix import cache_directory


@pytest.fixture
def narayana_made(monkeypatch: pytest.MonkeyPatch) -> None:
    """Build the Narayana baseline in advance, so that build output does not reach the test."""
    if shutil.which("mvn") is None:
        programs = downloads.install_conda_package("maven", "3.9", cache_directory()) / "bin"
        monkeypatch.setenv("PATH", f"{programs}{os.pathsep}{os.environ['PATH']}")
        monkeypatch.delenv("JAVA_HOME", raising=False)
    NarayanaBaseline()
