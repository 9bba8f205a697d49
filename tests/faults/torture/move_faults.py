"""Kill or pause a worker while it moves rows from the saga outbox to the log.

A lock in the database holds the worker at the chosen point, so a hit does not depend on timing.
The `application_name` of a worker's connections is its pid.
"""

from __future__ import annotations

from collections import Counter
from random import Random

from tests.faults.timing import pace
from tests.faults.torture.fleet import Fleet
from tests.faults.torture.saga_outbox import TABLE, Application
from tests.support.servers.signals import resume, suspend_process

MAX_PAUSE = 8.0
"""Seconds. The worker may be taken for dead, but keeps its part of the concurrency limit."""

_GATE = 1
"""The key of the advisory lock for which each DELETE waits."""
_CREATE_GATE = f"""
CREATE FUNCTION pass_gate() RETURNS trigger LANGUAGE plpgsql
    AS $$ BEGIN PERFORM pg_advisory_xact_lock_shared({_GATE}); RETURN OLD; END $$;
CREATE TRIGGER gate BEFORE DELETE ON {TABLE} FOR EACH ROW EXECUTE FUNCTION pass_gate()
"""
_LIST_WAITING = """
SELECT application_name::int, pid FROM pg_stat_activity
 WHERE wait_event = %s AND application_name ~ '^[0-9]+$' AND datname = current_database()
"""


class MoveFaults:
    """The faults of one run, which follow each other in a fixed rotation."""

    def __init__(self, fleet: Fleet, application: Application, seed: int) -> None:
        self.hits: Counter[str] = Counter()
        self._fleet = fleet
        self._application = application
        self._random = Random(f"{seed} moves")

    async def create_gate(self) -> None:
        await self._application.execute(_CREATE_GATE)

    async def inject_next(self) -> None:
        faults = (self._kill_before_delete, self._pause_after_read, self._pause_before_delete)
        await faults[self.hits.total() % len(faults)]()

    async def _kill_before_delete(self) -> None:
        if await self._stop_before_delete(self._fleet.kill_worker):
            self.hits["kills before the DELETE"] += 1

    async def _pause_before_delete(self) -> None:
        if worker := await self._stop_before_delete(suspend_process):
            self.hits["pauses before the DELETE"] += 1
            await self._resume_later(worker)

    async def _stop_before_delete(self, stop) -> int | None:
        """Stop a worker whose rows are in the log, and discard its DELETE. Return its pid."""
        async with await self._application.connect() as connection:
            await connection.execute("SELECT pg_advisory_lock(%s)", (_GATE,))
            async with self._application.start_inbox(connection):
                pass
            if not (waiting := await self._wait_for_worker("advisory")):
                return None
            worker, backend = waiting
            stop(worker)
            await connection.execute("SELECT pg_terminate_backend(%s, 60000)", (backend,))
            return worker

    async def _pause_after_read(self) -> None:
        """Pause a worker in its query, so that it later holds rows that others may have moved."""
        application = self._application
        async with await application.connect() as connection, connection.transaction():
            await connection.execute(f"LOCK TABLE {TABLE}")
            async with application.start_inbox(connection):
                pass
            if not (waiting := await self._wait_for_worker("relation")):
                return
            worker, _ = waiting
            suspend_process(worker)
        self.hits["pauses after the query"] += 1
        await self._resume_later(worker)

    async def _wait_for_worker(self, event: str) -> tuple[int, int] | None:
        """Return the pids of a living worker that waits for a lock, and of its backend."""
        found = []

        async def is_waiting() -> bool:
            rows = await self._application.execute(_LIST_WAITING, (event,))
            found.extend(row for row in rows if self._fleet.is_running(row[0]))
            return bool(found)

        return found[0] if await self._fleet.wait_for(is_waiting) else None

    async def _resume_later(self, worker: int) -> None:
        try:
            await pace(self._random.uniform(0, MAX_PAUSE))
        finally:
            resume([worker])
