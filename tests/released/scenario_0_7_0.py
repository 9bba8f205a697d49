"""Run the refund services of 0.7.0 on any version."""

from __future__ import annotations

from pathlib import Path

from tests.released.service import Service
from tests.released.versions import RELEASE_0_7_0


class Refunds(Service):
    """The services in `0.7.0/refunds.py`."""

    release = RELEASE_0_7_0
    app = "refunds:coordinator"

    def leave(self, version: Path) -> None:
        """Interrupt a step and a compensation that have queued remote calls with keys."""
        self.run(version, self.programs / "leave.py", NOTE="first")

    def finish(self, version: Path) -> None:
        """Repeat the calls with another note, and check that each is paid once."""
        assert self.run(version, self.programs / "finish.py", NOTE="later") == "done\n"
