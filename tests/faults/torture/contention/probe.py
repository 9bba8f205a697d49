"""Observe a victim's locks and sagas in the database, over a route that the fault spares."""

from __future__ import annotations

import time
import uuid
from collections.abc import Callable
from datetime import datetime
from typing import NamedTuple

import psycopg

from tests.faults.timing import holds_within_blocking, pace_blocking
from tests.faults.torture.contention.checker import Completion, Contention, LockedRow
from tests.faults.torture.contention.workload import TIMEOUT, WAITERS, format_update

POLL_INTERVAL = 0.25
_SESSIONS = """
SELECT pid, xact_start, extract(epoch FROM now() - xact_start)::float,
    state = 'idle in transaction', cardinality(pg_blocking_pids(pid)) > 0
FROM pg_stat_activity WHERE xact_start IS NOT NULL AND strpos(query, %s) > 0
"""
_TRY_LOCK = "SELECT name FROM contended WHERE name = %s FOR UPDATE SKIP LOCKED"
_FINISHED = "SELECT split_part(name, '/', 2), process FROM finished_saga WHERE name ^@ %s"


class _Session(NamedTuple):
    pid: int
    began: datetime
    age: float
    is_holding: bool
    is_waiting: bool


class ContentionProbe:
    """The observer of one fault. Call `prepare` just before it, and `watch` while it lasts."""

    def __init__(self, url: str, victim: str) -> None:
        self.evidence = Contention(victim)
        self._connection = psycopg.connect(url, autocommit=True)
        self._prefix = uuid.uuid4().hex
        self._requested = 0.0

    def close(self) -> None:
        self._connection.close()

    def prepare(self, request: Callable[[str], object]) -> None:
        """Have the victim call `hold` with a prefix, and wait until its sessions are in place."""
        for row in WAITERS:
            self._connection.execute("INSERT INTO contended VALUES (%s)", [self._qualify(row)])
        self._requested = time.monotonic()
        request(self._prefix)
        holds_within_blocking(lambda: all(map(self._is_contended, WAITERS)), TIMEOUT)

    def watch(self) -> None:
        """Collect the evidence until every bound has been met or missed."""
        began = time.monotonic()
        evidence = self.evidence
        evidence.requested = self._requested - began
        held = {row: self._list_sessions(row) for row in WAITERS}
        for row, sessions in held.items():
            evidence.rows[row] = LockedRow(
                holders=sum(each.is_holding for each in sessions),
                waiters=sum(each.is_waiting for each in sessions),
                deadline=TIMEOUT - min((each.age for each in sessions), default=0),
            )
        while not evidence.is_settled:
            pace_blocking(POLL_INTERVAL)
            now = time.monotonic() - began
            for row, sessions in held.items():
                if evidence.rows[row].freed is None and self._is_free(row, sessions):
                    evidence.rows[row].freed = now
            for saga, process in self._connection.execute(_FINISHED, [self._prefix]):
                evidence.sagas.setdefault(saga, Completion(process, now))
            evidence.watched = now

    def _is_contended(self, row: str) -> bool:
        return sum(s.is_holding or s.is_waiting for s in self._list_sessions(row)) > WAITERS[row]

    def _is_free(self, row: str, sessions: list[_Session]) -> bool:
        """A row is also unlocked for a moment before a waiter inherits it, which does not count."""
        remaining = {(each.pid, each.began) for each in self._list_sessions(row)}
        if any((each.pid, each.began) in remaining for each in sessions):
            return False
        return bool(self._connection.execute(_TRY_LOCK, [self._qualify(row)]).fetchall())

    def _list_sessions(self, row: str) -> list[_Session]:
        statement = format_update(self._qualify(row))
        return [_Session(*each) for each in self._connection.execute(_SESSIONS, [statement])]

    def _qualify(self, row: str) -> str:
        return f"{self._prefix}/{row}"
