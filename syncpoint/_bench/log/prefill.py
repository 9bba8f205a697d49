"""Quickly fill a log with finished transactions, as if it had long been in use.

The rows are encoded by the log's own codec and equal those that `propose` and `finish` write; a
test compares them byte by byte. They are one to two hours old: all have expired under the default
retention, and none under a retention of one day.
"""

from __future__ import annotations

import asyncio
import random
from collections.abc import Generator
from itertools import pairwise
from pathlib import Path

import apsw

from syncpoint.coordinator.log.base import Proposal
from syncpoint.coordinator.log.codec import pack_transaction
from syncpoint.coordinator.log.rows import encode_proposal
from syncpoint.coordinator.log.sqlite import SQLiteLog
from syncpoint.coordinator.model import (
    Branch,
    BranchId,
    Decision,
    LogId,
    MemberId,
    TransactionId,
    Verdict,
    Xid,
    id_floor,
)
from syncpoint.coordinator.runtime.scheduling import now_ms
from syncpoint.participants.postgres.sql.statements import PostgresBranchToken

PARTICIPANTS = ("accounts", "ledger")
CHUNKS = 20

_OLDEST_MS = 2 * 3_600_000
_SPREAD_MS = 3_600_000


class CommitFactory:
    """Creates commit decisions for one member, with reproducible branch ids.

    They resemble a transfer's: a commit of two branches with tokens.
    """

    def __init__(self, log: LogId) -> None:
        self._log = log
        self._rng = random.Random(0)
        self._member = MemberId(self._random_id())
        # As large as real ones: an xid8, a system identifier and a timeline.
        self._tokens = [
            PostgresBranchToken(10_000_000 + index, 7 << 60, 1).encode() for index in range(2)
        ]

    def create_decision(self, transaction: TransactionId) -> Decision:
        """Return a decision to commit `transaction` in both databases."""
        branches = [
            Branch(
                Xid(self._log, self._member, transaction, BranchId(self._random_id())),
                participant,
                token,
            )
            for participant, token in zip(PARTICIPANTS, self._tokens, strict=True)
        ]
        return Decision(Verdict.COMMIT, tuple(branches))

    def _random_id(self) -> str:
        return f"{self._rng.getrandbits(64):016x}"


def prefill_log(path: Path, finished: int) -> Generator[int]:
    """Create a log with `finished` transactions in `CHUNKS` steps, yielding the count so far.

    The file must not be opened elsewhere until the last step is done.
    """
    log = asyncio.run(create_log(path))
    oldest_ms = now_ms() - _OLDEST_MS
    commits = CommitFactory(log)

    def build_row(number: int) -> tuple[bytes, bytes]:
        transaction = create_transaction_id(oldest_ms + _SPREAD_MS * number // finished, number)
        new = encode_proposal(Proposal(transaction, commits.create_decision(transaction)), log)
        return new.id, new.decision

    connection = apsw.Connection(str(path), flags=apsw.SQLITE_OPEN_READWRITE)
    try:
        # Everything is fsynced at the end, when the last connection closes.
        connection.pragma("synchronous", "OFF")
        connection.execute(
            "UPDATE log SET created_ms = ?, horizon = ?",
            (oldest_ms, pack_transaction(id_floor(oldest_ms))),
        )
        edges = [finished * index // CHUNKS for index in range(CHUNKS + 1)]
        for begin, end in pairwise(edges):
            with connection:
                connection.executemany(
                    "INSERT INTO record (id, decision, unmarked, answer, unfinished) "
                    "VALUES (?, ?, x'', NULL, 0)",
                    map(build_row, range(begin, end)),
                )
            yield end
    finally:
        connection.close()


async def create_log(path: Path) -> LogId:
    """Create an empty log, and return its id."""
    log = SQLiteLog(path)
    try:
        return (await log.open()).id
    finally:
        await log.close()


def create_transaction_id(unix_ms: int, number: int) -> TransactionId:
    """Return an id with the given timestamp, made unique by `number`."""
    return TransactionId(f"{id_floor(unix_ms)[:-12]}{number:012x}")
