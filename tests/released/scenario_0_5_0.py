"""Run the billing service of 0.5.0 on any version."""

from __future__ import annotations

import shutil
import signal
from pathlib import Path

from tests.released.service import Service
from tests.released.versions import RELEASE_0_5_0

RESTORED = "restored"
"""The data directory with an SQLite log that 0.5.0 restored, and then used until it was killed."""
SHORT_RETENTION = "0.5"


class Billing(Service):
    """The service in `0.5.0/billing.py`."""

    release = RELEASE_0_5_0
    app = "billing:coordinator"

    def declare_error(self) -> None:
        """Use a copy of the programs in which `bill` declares the exception that it raises."""
        copy = self.folder / "upgraded"
        shutil.copytree(self.programs, copy, ignore=shutil.ignore_patterns("*.tar.xz"))
        service = copy / "billing.py"
        upgraded = service.read_text().replace(
            "@sagas.saga\nasync def bill(", "@sagas.saga(errors=(Declined,))\nasync def bill("
        )
        service.write_text(upgraded)
        self.programs = copy

    def leave(self, version: Path, stage: str) -> None:
        """Run a stage of `leave.py`, which kills itself with work unfinished."""
        self.run(version, self.programs / "leave.py", stage, codes=(-signal.SIGKILL,))

    def finish(self, version: Path) -> None:
        """Finish the work with a shorter retention than its writer's, and check every result."""
        assert self.run(version, self.programs / "finish.py", RETENTION=SHORT_RETENTION) == "done\n"
