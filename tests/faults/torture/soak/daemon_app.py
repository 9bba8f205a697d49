"""The coordinators of the soak's daemon, for `syncpoint serve --app`."""

from __future__ import annotations

import ctypes
import signal

from syncpoint import Coordinator
from tests.faults.torture.soak.model import PR_SET_PDEATHSIG


class ObservingCoordinator(Coordinator):
    """A coordinator that never sweeps, so that the service must do its own recovery."""

    async def open(self, *, sweep: bool = True, tolerate_unreachable: bool = False) -> None:
        await super().open(sweep=False, tolerate_unreachable=tolerate_unreachable)


ctypes.CDLL(None).prctl(PR_SET_PDEATHSIG, signal.SIGKILL)
sweeping = Coordinator.from_config("syncpoint.toml")
observing = ObservingCoordinator.from_config("syncpoint.toml")
