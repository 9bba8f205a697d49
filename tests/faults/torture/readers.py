"""The reader of a client process, which adds up all balances of both databases in a snapshot."""

from __future__ import annotations

import logging
import random
import threading
import time
from collections.abc import Iterator, Mapping
from contextlib import contextmanager

from sqlalchemy import text

from syncpoint import Coordinator
from tests.faults.timing import pace, pace_blocking
from tests.faults.torture.history import HistoryFile
from tests.faults.torture.model import Plan, SnapshotLine
from tests.faults.torture.operations import READ_TOTAL, SQLParticipant
from tests.faults.torture.outcomes import is_surprise

MAX_THINK_SECONDS = 0.6
MAX_READ_DELAY = 0.1
"""The longest wait before each read, in which other transactions commit."""
TIMEOUT = 3.0


class Reader:
    """Reads totals until `stop` is set, and records each attempt in the history."""

    def __init__(
        self,
        plan: Plan,
        coordinator: Coordinator,
        participants: Mapping[str, SQLParticipant],
        history: HistoryFile,
        stop: threading.Event,
    ) -> None:
        self._kind = plan.reader
        self._draw = random.Random(f"{plan.seed} {plan.name} reader")
        self._coordinator = coordinator
        self._databases = list(participants.values())
        self._history = history
        self._stop = stop

    async def run(self) -> None:
        while self._kind and not self._stop.is_set():
            with self._record() as sums:
                async with self._open(self._coordinator):
                    for database in self._draw.sample(self._databases, 2):
                        await pace(self._draw.uniform(0, MAX_READ_DELAY))
                        sums.append(await _read(database, in_session=self._draw.random() < 0.3))
            await pace(self._draw.uniform(0, MAX_THINK_SECONDS))

    def run_blocking(self) -> None:
        while self._kind and not self._stop.is_set():
            with self._record() as sums, self._open(self._coordinator.blocking):
                for database in self._draw.sample(self._databases, 2):
                    pace_blocking(self._draw.uniform(0, MAX_READ_DELAY))
                    sums.append(_read_blocking(database, in_session=self._draw.random() < 0.3))
            pace_blocking(self._draw.uniform(0, MAX_THINK_SECONDS))

    def _open(self, coordinator):
        if self._kind == "plain":
            return coordinator.transaction(timeout=TIMEOUT)
        return coordinator.snapshot(*self._databases, timeout=TIMEOUT)

    @contextmanager
    def _record(self) -> Iterator[list[int]]:
        """Record the sums that the block appends. A user has seen them even if it then fails."""
        since, failure = time.monotonic(), {}
        sums: list[int] = []
        try:
            yield sums
        except Exception as error:
            failure = {
                "error": f"{type(error).__name__}: {error}",
                "is_surprise": is_surprise(error),
            }
            if failure["is_surprise"]:
                logging.exception("a snapshot failed")
        total = sum(sums) if len(sums) == len(self._databases) else None
        self._history.write(SnapshotLine, since=since, total=total, **failure)


async def _read(database: SQLParticipant, *, in_session: bool) -> int:
    if in_session:
        return int(await (await database.session()).scalar(text(READ_TOTAL)))
    async with (await database.connection()).cursor() as cursor:
        await cursor.execute(READ_TOTAL)
        return int((await cursor.fetchone())[0])


def _read_blocking(database: SQLParticipant, *, in_session: bool) -> int:
    if in_session:
        return int(database.blocking.session().scalar(text(READ_TOTAL)))
    with database.blocking.connection().cursor() as cursor:
        cursor.execute(READ_TOTAL)
        return int(cursor.fetchone()[0])
