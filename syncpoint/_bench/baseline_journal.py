"""The baselines' hand-written journal: one SQLite file with group commit."""

from __future__ import annotations

import asyncio
import itertools
import queue
import threading
from pathlib import Path

import apsw

_Entry = tuple[int, int, bytes]
_PendingWrite = tuple[_Entry, asyncio.Future[None]]


class GroupCommitJournal:
    """Journal with a writer thread. Use it in a `with` block, on one event loop."""

    def __init__(self, path: Path) -> None:
        self._path = path
        self._numbers = itertools.count()
        self._queue: queue.SimpleQueue[_PendingWrite | None] = queue.SimpleQueue()
        self._thread = threading.Thread(target=self._write, name="journal by hand")

    def __enter__(self) -> GroupCommitJournal:
        self._loop = asyncio.get_running_loop()
        self._thread.start()
        return self

    def __exit__(self, *_: object) -> None:
        self._queue.put(None)
        self._thread.join()

    async def begin(self, arguments: bytes) -> int:
        """Durably record the start of a saga and return its number."""
        number = next(self._numbers)
        await self._append((number, -1, arguments))
        return number

    async def record_step(self, saga: int, step: int) -> None:
        """Durably record that a step is done."""
        await self._append((saga, step, b""))

    async def _append(self, entry: _Entry) -> None:
        written = self._loop.create_future()
        self._queue.put((entry, written))
        await written

    def _write(self) -> None:
        connection = apsw.Connection(str(self._path))
        connection.pragma("journal_mode", "WAL")
        connection.pragma("synchronous", "FULL")
        connection.execute("CREATE TABLE entry (saga, step, data, PRIMARY KEY (saga, step))")
        is_open = True
        while is_open:
            batch = [self._queue.get()]
            while not self._queue.empty():
                batch.append(self._queue.get())
            waiting = [item for item in batch if item is not None]
            is_open = len(waiting) == len(batch)
            if waiting:
                with connection:
                    entries = (entry for entry, _ in waiting)
                    connection.executemany("INSERT INTO entry VALUES (?, ?, ?)", entries)
                self._loop.call_soon_threadsafe(
                    _resolve_futures, [written for _, written in waiting]
                )
        connection.close()


def _resolve_futures(futures: list[asyncio.Future[None]]) -> None:
    for future in futures:
        if not future.done():
            future.set_result(None)
