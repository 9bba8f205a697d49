"""A process that proposes decisions as fast as it can, until it is killed.

    python -m tests.faults.torture.power_writer LOG ACKNOWLEDGED SYNCHRONOUS FIRST NAME

Several proposers share the log. Each result is appended, with its monotonic time, to the file
ACKNOWLEDGED on another file system. Two processes with the same FIRST propose different decisions
for the same ids. SYNCHRONOUS is FULL, or a weaker setting for a control run.
"""

from __future__ import annotations

import asyncio
import ctypes
import os
import random
import signal
import sys
import time
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import apsw

from syncpoint.coordinator.errors import LogUnavailable
from syncpoint.coordinator.log.base import KeyAttempt, LogIdentity, Proposal
from syncpoint.coordinator.log.sqlite import SQLiteLog, file
from syncpoint.coordinator.model import ABORT, Claim
from tests.faults.crash.sqlite_process import (
    MEMBER,
    commit,
    format_decision,
    get_decision,
    transaction_id,
)

PROPOSERS = 16
NEAR = 64
"""The window in which ids are shuffled, so that both processes reach an id at similar times."""


def plant(synchronous: str) -> None:
    """Open files with less durability than they need."""
    open_file = file.open_file

    def without_durability(path: Path, *more: Any) -> tuple[apsw.Connection, LogIdentity]:
        connection, identity = open_file(path, *more)
        connection.execute(f"PRAGMA synchronous = {synchronous}")
        return connection, identity

    vars(file)["open_file"] = without_durability


def numbers(first: int, rng: random.Random) -> Iterator[int]:
    """All numbers from the first on, nearly in order."""
    while True:
        near = list(range(first, first + NEAR))
        rng.shuffle(near)
        yield from near
        first += NEAR


def note(ack_fd: int, line: str) -> None:
    os.write(ack_fd, f"{time.monotonic():.6f} {line}\n".encode())


async def propose(
    log: SQLiteLog, identity: LogIdentity, remaining: Iterator[int], name: str, ack_fd: int
) -> None:
    rng = random.Random(f"{name} {os.getpid()}")
    for number in remaining:
        transaction = transaction_id(identity, number)
        claim = Claim("key", f"order {number}")
        if rng.random() < 0.2:
            state = await log.name_attempt(claim, KeyAttempt(transaction, 1, MEMBER), None)
            if state.attempt is not None:
                note(ack_fd, f"name {claim.key} {state.attempt.transaction}")
        aborts = rng.random() < 0.5
        decision = ABORT if aborts else commit(identity.id, transaction, name)
        claims = (claim,) if rng.random() < 0.2 else ()
        proposal = Proposal(transaction, decision, claims, attachment=b"x" * rng.randrange(2000))
        result = format_decision(get_decision(await log.propose(proposal)))
        note(ack_fd, f"decision {transaction} {result}")


async def main(path: str, ack_path: str, synchronous: str, first: str, name: str) -> None:
    if synchronous != "FULL":
        plant(synchronous)
    ack_fd = os.open(ack_path, os.O_WRONLY | os.O_CREAT | os.O_APPEND)
    log = SQLiteLog(path)
    identity = await log.open()
    remaining = numbers(int(first), random.Random(name))
    try:
        async with asyncio.TaskGroup() as group:
            for _ in range(PROPOSERS):
                group.create_task(propose(log, identity, remaining, name, ack_fd))
    except* LogUnavailable as errors:
        note(ack_fd, f"unavailable {errors.exceptions[0]}")
    await asyncio.Event().wait()  # keep the files open, as a process does during a cut


if __name__ == "__main__":
    ctypes.CDLL(None).prctl(1, signal.SIGKILL)  # it dies with its parent
    asyncio.run(main(*sys.argv[1:]))
