"""Run the application in a process of its own, which answers each command with its status."""

from __future__ import annotations

import asyncio
import os
import sys
import traceback
from collections.abc import AsyncIterator, Coroutine
from contextlib import AbstractContextManager, AsyncExitStack, asynccontextmanager
from unittest.mock import patch

import msgspec

from syncpoint import Coordinator
from syncpoint.coordinator.engine import driver
from syncpoint.coordinator.engine.visibility import VisibilityMonitor
from syncpoint.coordinator.members import rounds
from syncpoint.participants.postgres import resource_manager
from tests.integration.visibility.application import Addresses, Application
from tests.support.deadlines import expire
from tests.support.waiting import PATIENCE


class Options(msgspec.Struct):
    """The arguments of `Application`, and the changes to Syncpoint in its process."""

    addresses: Addresses
    runs: list[str]
    has_data: bool
    recovers: bool
    kafka_delay: float
    """The longest time for which Kafka's commit waits for the databases."""
    skips_waits: bool
    """The planted bug: every commit counts as visible."""


class Status(msgspec.Struct):
    """The transaction ids and the results by note, and the ids that successors wait for."""

    transactions: dict[str, str]
    found: dict[str, bool]
    awaited: set[str]


class Member:
    """The test's handle of a process."""

    def __init__(self, process: asyncio.subprocess.Process) -> None:
        self._process = process

    async def send(self, *command: str) -> Status:
        """Send `status`, `expire`, or a method of `Application` to start, with its arguments."""
        self._process.stdin.write(f"{' '.join(command)}\n".encode())
        line = await self._process.stdout.readline()
        assert line, "the process has failed; see its stderr"
        return msgspec.json.decode(line, type=Status)

    async def kill(self) -> None:
        if self._process.returncode is None:
            self._process.kill()
        self._process.stdin.close()
        await self._process.wait()


@asynccontextmanager
async def running_member(options: Options) -> AsyncIterator[Member]:
    command = sys.executable, "-m", __name__, msgspec.json.encode(options)
    pipe = asyncio.subprocess.PIPE
    member = Member(await asyncio.create_subprocess_exec(*command, stdin=pipe, stdout=pipe))
    try:
        yield member
    finally:
        await member.kill()


def patient_heartbeats() -> AbstractContextManager[object]:
    """Keep a heartbeat from timing out on a slow machine, which would reject new transactions."""
    return patch.multiple(rounds, MIN_REQUEST_SECONDS=PATIENCE, MAX_REQUEST_SECONDS=PATIENCE)


def _build_status(application: Application) -> Status:
    monitors = [each._require_engine().visibility for each in application.coordinators.values()]
    # A wait counts once it has outlasted the listings of the database, which could end it wrongly.
    awaited = {
        transaction
        for monitor in monitors
        for transaction, commit in monitor._commits.items()
        if commit.branches and not monitor._is_recent(commit)
    }
    ids = {note: each.id_in_logs for note, each in application.transactions.items()}
    return Status(ids, application.found, awaited)


async def _skip_recovery(*arguments: object) -> None:
    pass


async def _skip_wait(*arguments: object, **keywords: object) -> set[str]:
    await asyncio.sleep(0)
    return set()


async def _exit_on_error(work: Coroutine[None, None, None]) -> None:
    try:
        await work
    except Exception:
        traceback.print_exc()
        os._exit(1)


async def _serve(options: Options) -> None:
    application = Application(options.addresses, options.runs, options.has_data)
    tasks = []
    async with AsyncExitStack() as stack:
        stack.enter_context(patch.object(driver, "MAX_DEFER_SECONDS", options.kafka_delay))
        stack.enter_context(patient_heartbeats())
        # Each held commit can occupy one, and a lock needs another to find its fence table.
        stack.enter_context(patch.object(resource_manager, "COMPLETION_CONNECTIONS", 20))
        if not options.recovers:
            stack.enter_context(patch.object(Coordinator, "_run_recovery", _skip_recovery))
        if options.skips_waits:
            stack.enter_context(patch.object(VisibilityMonitor, "wait", _skip_wait))
        for coordinator in application.coordinators.values():
            await stack.enter_async_context(coordinator)
        while line := await asyncio.to_thread(sys.stdin.readline):
            command, *arguments = line.split()
            if command == "expire":
                for transaction in application.transactions.values():
                    expire(transaction)
            elif command != "status":
                work = getattr(application, command)(*arguments)
                tasks.append(asyncio.create_task(_exit_on_error(work)))
            print(msgspec.json.encode(_build_status(application)).decode(), flush=True)


if __name__ == "__main__":
    asyncio.run(_serve(msgspec.json.decode(sys.argv[1], type=Options)))
