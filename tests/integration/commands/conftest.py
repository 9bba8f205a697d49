"""Fixtures of the command line tests."""

from __future__ import annotations

import pytest

from syncpoint.coordinator.cli.commands import drain, recover


@pytest.fixture(autouse=True)
def short_pauses(monkeypatch: pytest.MonkeyPatch) -> None:
    """Shorten the pause between the rounds of commands that run in this process."""
    for command in (drain, recover):
        monkeypatch.setattr(command, "ROUND_INTERVAL", 0.02)
