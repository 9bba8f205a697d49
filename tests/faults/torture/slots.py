"""The client and daemon processes of a run."""

from __future__ import annotations

import asyncio
import os
import re
import signal
import sys
from abc import ABC, abstractmethod
from collections.abc import Mapping, Sequence
from contextlib import suppress
from pathlib import Path
from typing import TYPE_CHECKING

import msgspec

from tests.faults.torture.model import FAULTS_ENDED_FILE, TOPIC, Exit, Plan
from tests.released import versions
from tests.support.servers.signals import suspend_process

if TYPE_CHECKING:
    from tests.faults.torture.environment import TortureEnvironment
    from tests.faults.torture.soak.environment import SoakEnvironment

ROOT = Path(__file__).parents[3]
_MEMBER = re.compile(rb"is member ([0-9a-f]{16})")
_HEAD_BYTES = 16_384


class Slot(ABC):
    """A process that is replaced whenever it exits or is killed."""

    kind: str
    has_history = True
    interpreter: Sequence[str] = (sys.executable,)
    variables: Mapping[str, str] | None = None

    def __init__(self, stage: TortureEnvironment | SoakEnvironment, number: int) -> None:
        self.number = number
        self.lock = asyncio.Lock()
        """Held by a fault while it kills or pauses the process."""
        self.name = ""
        self._stage = stage
        self._count = 0
        self._process: asyncio.subprocess.Process | None = None
        self._sent: set[int] = set()
        self._ends_by: signal.Signals | None = None
        self._running: asyncio.Task[None] | None = None

    def start(self) -> None:
        self._ends_by = None
        self._running = asyncio.get_running_loop().create_task(self._keep_running())

    async def _keep_running(self) -> None:
        while self._ends_by is None:
            await self._spawn()
            assert self._process is not None
            if self._ends_by is not None:  # meanwhile
                self.signal(self._ends_by)
            code = await self._process.wait()
            # Before Python has its handlers, SIGTERM ends it at once.
            by_us = {0: "ended", -signal.SIGKILL: "killed", -signal.SIGTERM: "stopped"}
            how = by_us.get(code, "") if -code in {0, *self._sent} else ""
            how = how or f"died with {code}"
            self._stage.exits.append(Exit(self.name, how, self.has_history))

    async def _spawn(self) -> None:
        self.name = f"{self.kind}-{self.number}-{self._count}"
        self._count += 1
        self._sent = set()
        with self.output.open("wb") as output:
            self._process = await asyncio.create_subprocess_exec(
                *self.interpreter, "-m", *self._command(),
                cwd=ROOT, stdin=asyncio.subprocess.DEVNULL, stdout=output, stderr=output,
                env=self.variables, start_new_session=True,
            )  # fmt: skip

    @abstractmethod
    def _command(self) -> Sequence[str]:
        """Return the module to run and its arguments."""

    @property
    def output(self) -> Path:
        """The log file of the current process."""
        return self._stage.folder / "clients" / f"{self.name}.log"

    def signal(self, number: signal.Signals) -> bool:
        """Send a signal. Return False if the process has just exited."""
        process = self._process
        if process is None or process.returncode is not None:
            return False
        self._sent.add(number)
        # `process.send_signal` would reap an exited process, and asyncio would never get its exit
        # code.
        try:
            os.kill(process.pid, number)
        except ProcessLookupError:
            return False
        if number == signal.SIGSTOP:
            suspend_process(process.pid)  # waits until the signal has taken effect
        return True

    async def end(self, how: signal.Signals, seconds: float = 30.0) -> None:
        """Stop the process until the next `start`, and kill it after `seconds`."""
        self._ends_by = how
        if self._running is None:
            return
        self.signal(how)
        _, late = await asyncio.wait({self._running}, timeout=seconds)
        if late:
            self.signal(signal.SIGKILL)
        await self._running


class ClientSlot(Slot):
    """The slot of a process with several clients."""

    kind = "client"

    def __init__(self, stage: TortureEnvironment, number: int) -> None:
        super().__init__(stage, number)
        if stage.release is not None:
            self.interpreter = versions.command("-P")
            self.variables = versions.environment(stage.release)
            self.variables["PYTHONPATH"] += f"{os.pathsep}{ROOT}"

    def _command(self) -> Sequence[str]:
        stage = self._stage
        plan = Plan(
            name=self.name,
            seed=str(stage.options.seed),
            log=stage.log,
            urls=(stage.networks[0].url(stage.direct(0)), stage.networks[1].url(stage.direct(1))),
            history=str(stage.folder / "history" / f"{self.name}.jsonl"),
            epoch=stage.epoch,
            clients=stage.options.clients_each,
            accounts=stage.options.accounts,
            is_blocking=self.number % 2 == 1,
            brokers="" if stage.brokers is None else stage.brokers.bootstrap_servers,
            topic=TOPIC,
            outbox=stage.options.outbox,
            direct=stage.options.direct,
            passes_connections=stage.options.passes_connections,
            consumes=stage.options.consumes,
            faults_ended_file=str(stage.folder / FAULTS_ENDED_FILE),
            planted_bug=stage.options.planted_bug,
            two_way=stage.options.two_way,
            detects_deadlocks=stage.options.detects_deadlocks,
            reader=stage.options.reader,
            aimed_aborts=stage.options.aimed_aborts,
            has_lulls=bool(stage.options.reader) and stage.options.is_replicated,
        )
        encoded = msgspec.json.encode(plan).decode()
        if stage.options.direct:
            arguments = str(stage.folder), self.name, stage.options.direct_bug
            return "tests.faults.torture.direct_client", encoded, *arguments
        return "tests.faults.torture.client", encoded

    def member(self) -> str:
        """Return the coordinator's member id, or an empty string until it has opened."""
        with suppress(FileNotFoundError), self.output.open("rb") as output:
            match = _MEMBER.search(output.read(_HEAD_BYTES))
            return "" if match is None else match[1].decode()
        return ""


class DaemonSlot(Slot):
    """The slot of a `syncpoint serve` process."""

    kind = "daemon"
    has_history = False

    def _command(self) -> Sequence[str]:
        config = str(self._stage.folder / "syncpoint.toml")
        return "syncpoint", "serve", "--port", "0", "--config", config
