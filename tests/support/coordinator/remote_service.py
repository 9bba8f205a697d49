"""A service process that runs one command per line of stdin and replies: `python -m … LOG`."""

from __future__ import annotations

import asyncio
import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager

from syncpoint import Coordinator
from syncpoint.coordinator.errors import TransactionAborted
from syncpoint.testing import Memory


class RemoteService:
    """The test's handle on the service process."""

    def __init__(self, process: subprocess.Popen[str]) -> None:
        self._process = process
        self.member = self._read_reply()

    def _read_reply(self) -> str:
        assert self._process.stdout is not None
        return self._process.stdout.readline().strip()

    def do(self, command: str) -> str:
        """Send a command and return the reply."""
        assert self._process.stdin is not None
        self._process.stdin.write(f"{command}\n")
        self._process.stdin.flush()
        return self._read_reply()


@contextmanager
def remote_service(log: str) -> Iterator[RemoteService]:
    command = [sys.executable, "-m", __name__, log]
    with subprocess.Popen(
        command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True
    ) as process:
        try:
            yield RemoteService(process)
        finally:
            process.kill()


async def serve(log: str) -> None:
    stock, ledger = Memory("stock"), Memory("ledger")
    coordinator = Coordinator(log, cluster="shop", participants=[stock, ledger])
    released = asyncio.Event()

    @coordinator.transactional(propagation="requires_new")
    async def sell() -> None:
        await stock.put("sold", 1)
        await ledger.put("paid", 1)

    async def hold(started: asyncio.Event) -> None:
        async with coordinator.transaction(timeout=300):
            started.set()
            await released.wait()
            await sell()

    async with coordinator:
        print(coordinator._require_engine().member, flush=True)
        holding = None
        while command := (await asyncio.to_thread(sys.stdin.readline)).strip():
            try:
                if command == "hold":
                    started = asyncio.Event()
                    holding = asyncio.create_task(hold(started))
                    await started.wait()
                elif command == "let go" and holding is not None:
                    released.set()
                    await holding
                else:
                    await sell()
                print("done", flush=True)
            except TransactionAborted as error:
                print("again elsewhere" if error.retryable else error, flush=True)


if __name__ == "__main__":
    asyncio.run(serve(sys.argv[1]))
