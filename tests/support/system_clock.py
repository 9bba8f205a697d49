"""Simulate a machine whose clock is really different."""

from __future__ import annotations

from types import SimpleNamespace

import pytest

from syncpoint.coordinator.runtime import scheduling


def follow_patched_time(patch: pytest.MonkeyPatch) -> None:
    """Make `system_ms` follow a patched `time.time`, which it otherwise ignores."""
    patch.setattr(scheduling, "uuid1", lambda _: SimpleNamespace(timestamp=scheduling.now_ms()))
