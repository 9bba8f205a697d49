"""A process that stalls while it holds a lock, and resumes after losing it.

    python -m tests.support.coordinator.lock_holder LOG RESOURCE

It prints one word per step, and then waits for a line on stdin.
"""

from __future__ import annotations

import asyncio
import sys
from pathlib import Path

import msgspec

from syncpoint import Coordinator, Lock, LockLost, Settings, TransactionAborted
from tests.support.waiting import PATIENCE, until

NAME = "stock/17"
TTL_SECONDS = 0.3


class FencedCounter:
    """A counter in a file, stored with the highest fencing token seen.

    It needs no locking, because only one process runs at a time in these tests.
    """

    def __init__(self, path: Path) -> None:
        self._path = path

    def arrive(self, token: int) -> int | None:
        """Record the token and return the counter, or return None if the token is stale."""
        number, greatest = msgspec.json.decode(self._path.read_bytes())
        if token < greatest:
            return None
        self._path.write_bytes(msgspec.json.encode((number, token)))
        return int(number)

    def add_one(self, lock: Lock, seen: int) -> bool:
        """Increment the counter. Return False if the lock's token is stale."""
        if self.arrive(lock.token) is None:
            return False
        self.write(seen + 1)
        return True

    def write(self, number: int) -> None:
        _, greatest = msgspec.json.decode(self._path.read_bytes())
        self._path.write_bytes(msgspec.json.encode((number, greatest)))


def report_and_wait(step: str) -> None:
    print(step, flush=True)
    sys.stdin.readline()


async def main(url: str, resource: FencedCounter) -> None:
    async with Coordinator(
        url, cluster="trial", settings=Settings(failure_detection_timeout=1)
    ) as coordinator:
        try:
            async with coordinator.lock(NAME, ttl=TTL_SECONDS, wait=PATIENCE) as lock:
                seen = resource.arrive(lock.token)
                assert seen is not None
                report_and_wait("read")  # stalls until another process has taken the lock
                report_and_wait("written" if resource.add_one(lock, seen) else "refused")
                # The stall may have made a heartbeat time out, which rejects new transactions.
                await until(lambda: not coordinator._require_engine().is_heartbeat_failing)
                try:
                    async with coordinator.transaction():
                        pass
                except TransactionAborted:
                    report_and_wait("aborted")
                resource.write(seen + 1)  # as a resource without fencing would allow
        except LockLost:
            report_and_wait("lost")
        async with coordinator.lock(NAME, ttl=3600, wait=PATIENCE):
            report_and_wait("held")  # and is killed


if __name__ == "__main__":
    asyncio.run(main(sys.argv[1], FencedCounter(Path(sys.argv[2]))))
