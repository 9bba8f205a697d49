"""A process of any layout, which reports to the run over a connection."""

from __future__ import annotations

import asyncio
import os
import signal
from collections.abc import AsyncIterator, Sequence
from contextlib import asynccontextmanager, suppress
from pathlib import Path

from tests.faults.torture.slots import ROOT, Slot
from tests.faults.torture.soak.model import Leaks, Message, Ready, decode_message, encode_message
from tests.support.waiting import PATIENCE, until


class ReportingSlot(Slot):
    """A process that says when it is ready, and which resources it holds."""

    has_history = False
    release: Path | None = None
    """The installed release on which the next process runs, or None for the source."""
    ready: Ready | None = None
    _leaks: Leaks | None = None

    @asynccontextmanager
    async def listening(self) -> AsyncIterator[None]:
        """Open the run's port. Kill the process at the end."""
        listener = await asyncio.start_server(self._serve, "127.0.0.1", 0)
        self._port = listener.sockets[0].getsockname()[1]
        try:
            yield
        finally:
            await self.stop(signal.SIGKILL)
            listener.close()

    async def launch(self) -> None:
        """Start the process, and wait until its coordinator is open."""
        self.start()
        await until(lambda: self.ready or self._stage.deaths())
        assert self.ready, f"{self._stage.deaths()}: see {self.output.parent}"
        assert Path(self.ready.package).is_relative_to(self.release or ROOT), self.ready

    async def stop(self, how: signal.Signals) -> None:
        await self.end(how)
        await until(lambda: self.ready is None)

    def signal(self, number: signal.Signals) -> bool:
        if self.ready is None or number == signal.SIGKILL:
            return super().signal(number)
        os.kill(self.ready.pid, number)  # `unshare` forwards no other signal
        return True

    def send(self, message: Message) -> None:
        self._writer.write(encode_message(message))

    async def find_leaks(self) -> Sequence[str]:
        """Ask the process for violations of I14. An earlier release is not asked."""
        if self.ready is None or Path(self.ready.package).parent != ROOT / "syncpoint":
            return ()
        self._leaks = None
        self.send(Leaks())
        await until(lambda: self._leaks or self.ready is None, timeout=2 * PATIENCE)
        return self._leaks.held if self._leaks else ()

    def measure(self) -> dict[str, float]:
        """Return the resources that the process uses, or nothing if it is not running."""
        if self.ready is None:
            return {}
        directory = Path(f"/proc/{self.ready.pid}")
        with suppress(FileNotFoundError, ProcessLookupError):
            pages = int((directory / "statm").read_text().split()[1])
            return {
                "descriptors": len(list((directory / "fd").iterdir())),
                "threads": len(list((directory / "task").iterdir())),
                "memory in MB": pages * os.sysconf("SC_PAGE_SIZE") / 1e6,
            }
        return {}

    async def _serve(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        self._writer = writer
        with suppress(ConnectionError):
            async for line in reader:
                self._receive(decode_message(line))
        self.ready = None
        writer.close()

    def _receive(self, message: Message) -> None:
        if isinstance(message, Ready):
            self.ready = message
        elif isinstance(message, Leaks):
            self._leaks = message
