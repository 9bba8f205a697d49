"""Measure how fast a large backlog is recovered: `python -m tests.faults.torture.backlog`.

A dead member left 5,000 decided transactions with 10,000 prepared branches in two databases.
`coordinator.recover()` alternates with a bare loop of COMMIT PREPARED that has the same servers and
number of connections. The exit code is 1 if a branch remains, if the rate is below 0.7 of the
loop's, or if memory grows by more than 10 KB per branch.
"""

from __future__ import annotations

import argparse
import asyncio
import secrets
import statistics
import sys
import tempfile
import time
from collections.abc import Sequence
from pathlib import Path

import msgspec
import psycopg
from psycopg import sql

from syncpoint import Coordinator
from syncpoint._bench.workload import resident_peak_mb
from syncpoint._demo.environment import run_two_servers
from syncpoint.coordinator.log.base import Proposal
from syncpoint.coordinator.model import Branch, BranchId, Decision, MemberId, Verdict, Xid
from syncpoint.postgres import PostgreSQL
from tests.support.servers.postgres import gids, query

DEAD = MemberId("d" * 16)
NAMES = ("accounts", "ledger")
CONNECTIONS = 4
"""Per database, as in phase two."""
MIN_RATIO = 0.7
MAX_KILOBYTES_PER_BRANCH = 10.0
PROPOSAL_BATCH_SIZE = 500


class DrainResult(msgspec.Struct, frozen=True):
    """Branches per second, and the growth of the process in MB."""

    per_second: float
    grew_mb: float


class Backlog:
    """Two databases and a separate log with their decisions."""

    def __init__(self, urls: Sequence[str], directory: Path, transactions: int) -> None:
        self.urls = dict(zip(NAMES, urls, strict=True))
        self._log = f"sqlite:///{directory / secrets.token_hex(4)}.db"
        self._transactions = transactions

    async def leave(self) -> None:
        """Prepare every branch, and record the commits."""
        coordinator = self._coordinator()
        await coordinator.open(sweep=False)
        try:
            engine = coordinator._require_engine()
            ids = [engine.ids.generate() for _ in range(self._transactions)]
            branches = {
                name: [
                    Branch(
                        Xid(
                            engine.identity.id,
                            DEAD,
                            transaction_id,
                            BranchId(f"{number:015x}{index}"),
                        ),
                        name,
                    )
                    for number, transaction_id in enumerate(ids)
                ]
                for index, name in enumerate(NAMES)
            }
            await asyncio.gather(
                *(asyncio.to_thread(_prepare, self.urls[name], branches[name]) for name in NAMES)
            )
            proposals = [
                Proposal(transaction, Decision(Verdict.COMMIT, named))
                for transaction, *named in zip(ids, *branches.values(), strict=True)
            ]
            for start in range(0, len(proposals), PROPOSAL_BATCH_SIZE):
                some = proposals[start : start + PROPOSAL_BATCH_SIZE]
                await asyncio.gather(*map(engine.log.propose, some))
        finally:
            await coordinator.close()

    async def recover(self) -> DrainResult:
        """Recover with Syncpoint, and assert that no branch remains."""
        coordinator = self._coordinator()
        await coordinator.open(sweep=False)
        try:
            before, started = (resident_peak_mb() or 0.0), time.monotonic()
            report = await coordinator.recover()
            seconds = time.monotonic() - started
        finally:
            await coordinator.close()
        assert report.clean, f"{len(report.in_doubt)} transactions are still in doubt"
        return self._drained(seconds, (resident_peak_mb() or 0.0) - before)

    async def commit_by_hand(self) -> DrainResult:
        """Commit all branches with the bare loop, without reading the log."""
        before, started = (resident_peak_mb() or 0.0), time.monotonic()
        await asyncio.gather(*(_commit_all(url) for url in self.urls.values()))
        return self._drained(time.monotonic() - started, (resident_peak_mb() or 0.0) - before)

    def _drained(self, seconds: float, grew_mb: float) -> DrainResult:
        for url in self.urls.values():
            assert gids(url) == []
            assert query(url, "SELECT sum(balance) FROM backlog") == [(self._transactions,)]
        return DrainResult(len(NAMES) * self._transactions / seconds, grew_mb)

    def _coordinator(self) -> Coordinator:
        participants = [PostgreSQL(name, url) for name, url in self.urls.items()]
        return Coordinator(self._log, cluster="backlog", participants=participants)


def _prepare(url: str, branches: Sequence[Branch]) -> None:
    with psycopg.connect(url, autocommit=True) as connection:
        connection.execute("DROP TABLE IF EXISTS backlog")
        connection.execute("CREATE TABLE backlog (id int PRIMARY KEY, balance int NOT NULL)")
        connection.execute(
            "INSERT INTO backlog SELECT id, 0 FROM generate_series(1, %s) AS id", [len(branches)]
        )
        update = sql.SQL("UPDATE backlog SET balance = 1 WHERE id = {}")
        prepare = sql.SQL("PREPARE TRANSACTION {}")
        with connection.pipeline():
            for number, branch in enumerate(branches, 1):
                connection.execute("BEGIN")
                connection.execute(update.format(number))
                connection.execute(prepare.format(str(branch.xid)))


async def _commit_all(url: str) -> None:
    names = iter(gids(url))

    async def commit() -> None:
        async with await psycopg.AsyncConnection.connect(url, autocommit=True) as connection:
            for name in names:
                await connection.execute(sql.SQL("COMMIT PREPARED {}").format(name))

    await asyncio.gather(*(commit() for _ in range(CONNECTIONS)))


async def run(urls: Sequence[str], directory: Path, transactions: int, rounds: int) -> bool:
    """Alternate both methods, print each round, and return whether the targets are met."""
    ratios, grew = [], []
    for number in range(1, rounds + 1):
        recovered, looped = (Backlog(urls, directory, transactions) for _ in range(2))
        await recovered.leave()
        ours = await recovered.recover()
        await looped.leave()
        by_hand = await looped.commit_by_hand()
        ratios.append(ours.per_second / by_hand.per_second)
        grew.append(ours.grew_mb)
        print(
            f"round {number}: {ours.per_second:,.0f} branches a second, by hand "
            f"{by_hand.per_second:,.0f}: {ratios[-1]:.2f}; {ours.grew_mb:.1f} MB more",
            flush=True,
        )
    max_mb = MAX_KILOBYTES_PER_BRANCH * len(NAMES) * transactions / 1024
    print(f"median {statistics.median(ratios):.2f}, wanted {MIN_RATIO}; at most {max_mb:.0f} MB")
    return statistics.median(ratios) >= MIN_RATIO and max(grew) <= max_mb


def main() -> int:
    parser = argparse.ArgumentParser(description=(__doc__ or "").splitlines()[0])
    parser.add_argument("--transactions", type=int, default=5_000)
    parser.add_argument("--rounds", type=int, default=3)
    options = parser.parse_args()
    slots = options.transactions + 64
    with (
        tempfile.TemporaryDirectory(prefix="syncpoint-backlog-") as directory,
        run_two_servers(max_prepared_transactions=slots) as servers,
    ):
        urls = [server.create_database("backlog") for server in servers]
        met = asyncio.run(run(urls, Path(directory), options.transactions, options.rounds))
    return 0 if met else 1


if __name__ == "__main__":
    sys.exit(main())
