"""Report in a member's heartbeats that a database refuses its writes.

A database may be read-only on purpose, so it is asked only after a write has failed. It is then
asked periodically, which keeps the report steady while steps back off.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterable
from contextlib import suppress

from ..errors import TransactionError
from ..runtime.outages import PROBE_TIMEOUT, OutageProbe
from ..runtime.scheduling import run_background_job
from ..runtime.temporary_errors import find_read_only_errors, is_from_read_only_mysql

PROBE_INTERVAL = 2.0
MAX_REPORT_SECONDS = 300.0
"""How long a read-only participant is reported after the last refused write."""


class ReadOnlyReporter:
    """Calls `note_problem` for a participant from a refused write until it is writable."""

    def __init__(
        self, get_participant: Callable[[str], object], note_problem: Callable[[str], None]
    ) -> None:
        self._get_participant = get_participant
        self._note_problem = note_problem
        self._refused_at: dict[str, float] = {}
        self._has_refusal = asyncio.Event()

    def note_error(self, error: BaseException, participants: Iterable[str]) -> None:
        """Note the error of work that may have used these participants."""
        if find_read_only_errors(error):
            self._refused_at |= dict.fromkeys(participants, asyncio.get_running_loop().time())
            self._has_refusal.set()
        elif is_from_read_only_mysql(error):
            self._note_problem("a MySQL database is read-only")

    async def run(self) -> None:
        """Probe the participants that may have refused a write, until cancelled."""
        await run_background_job("read-only-probes", self._probe_all, self._wait)

    async def _wait(self) -> None:
        if not self._refused_at:
            self._has_refusal.clear()
            await self._has_refusal.wait()
        await asyncio.sleep(PROBE_INTERVAL)

    async def _probe_all(self) -> None:
        await asyncio.gather(*map(self._probe, self._refused_at))

    async def _probe(self, name: str) -> None:
        probe = self._get_participant(name)
        now = asyncio.get_running_loop().time()
        is_recent = now - self._refused_at[name] < MAX_REPORT_SECONDS
        with suppress(TransactionError, TimeoutError):  # recovery reports that it is unreachable
            async with asyncio.timeout(PROBE_TIMEOUT):
                if (
                    is_recent
                    and isinstance(probe, OutageProbe)
                    and await probe._was_read_only(now, None)
                ):
                    self._note_problem(f"database {name} is read-only")
                else:
                    del self._refused_at[name]
