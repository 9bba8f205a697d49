"""Run a `syncpoint` command such as the relay in a process, on a release or on the source."""

from __future__ import annotations

import asyncio
import signal
import sys
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, suppress
from pathlib import Path
from tempfile import NamedTemporaryFile

from tests.released import versions
from tests.support.waiting import PATIENCE, until


class CommandProcess:
    """A running `syncpoint` command, whose output goes to a file."""

    def __init__(self, process: asyncio.subprocess.Process, path: Path) -> None:
        self.process = process
        self._path = path

    @property
    def output(self) -> str:
        return self._path.read_text()

    async def wait_for(self, text: str) -> None:
        """Wait until the command has printed `text`, and fail if it exits instead."""
        await until(lambda: text in self.output or self.process.returncode is not None)
        assert text in self.output, self.output

    async def stop(self) -> None:
        """End the command with SIGTERM, and require a clean exit."""
        self.process.send_signal(signal.SIGTERM)
        assert await asyncio.wait_for(self.process.wait(), PATIENCE) == 0, self.output


@asynccontextmanager
async def running_command(
    config: Path, *arguments: str, release: Path | None = None
) -> AsyncIterator[CommandProcess]:
    """Start a command beside its configuration file, and kill it after the block."""
    interpreter, variables = [sys.executable], None
    if release is not None:
        interpreter = versions.command("-P")
        variables = versions.environment(await asyncio.to_thread(versions.install_release, release))
    with NamedTemporaryFile(dir=config.parent, suffix=".log", delete=False) as output:
        process = await asyncio.create_subprocess_exec(
            *interpreter, "-m", "syncpoint", *arguments, "--config", str(config),
            cwd=config.parent, env=variables, stdout=output, stderr=output,
        )  # fmt: skip
    try:
        yield CommandProcess(process, Path(output.name))
    finally:
        with suppress(ProcessLookupError):
            process.kill()
        await process.wait()


def running_old_relay(config: Path):
    """Run the relay of 0.9.0 for the participant `events`."""
    return running_command(config, "outbox", "relay", "events", release=versions.RELEASE_0_9_0)
