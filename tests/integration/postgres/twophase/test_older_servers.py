"""Commit, abort, barriers and crash recovery on older PostgreSQL versions."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path

import pytest

from syncpoint import Status, TransactionAborted, TransactionError
from syncpoint.participants.conformance import binding
from syncpoint.participants.postgres.embedded import EmbeddedServer
from syncpoint.postgres import PostgreSQL
from tests.support.participants.postgres.barriers import LATER, ROW, UNDO, balance, take
from tests.support.participants.postgres.durable_bank import DurableBank
from tests.support.participants.postgres.private_server import PrivateServer
from tests.support.servers.postgres import new_database
from tests.support.servers.replicas import once_at_failpoint


@pytest.fixture(scope="module", params=[13, 15])
def server(request: pytest.FixtureRequest) -> Iterator[EmbeddedServer]:
    with PrivateServer(major=request.param) as server:
        yield server


@pytest.fixture
def bank(tmp_path: Path, server: EmbeddedServer) -> DurableBank:
    return DurableBank(tmp_path, new_database(server), new_database(server))


class Crash(Exception):
    pass


def crash() -> None:
    raise Crash


async def test_both_databases_commit(bank: DurableBank) -> None:
    async with bank.coordinator as coordinator:
        assert await coordinator.status(await bank.transfer()) is Status.COMMITTED
    assert bank.balances() == (70, 130) and bank.in_doubt() == []


async def test_constraint_violation_aborts_both_databases(bank: DurableBank) -> None:
    async with bank.coordinator as coordinator:
        with pytest.raises(TransactionAborted, match="23505"):
            async with coordinator.transaction():
                accounts, ledger = [
                    await participant.connection() for participant in bank.participants
                ]
                await accounts.execute("UPDATE account SET balance = 0 WHERE id = 'alice'")
                await ledger.execute("INSERT INTO entry (note) VALUES ('x'), ('x')")
    assert bank.balances() == (100, 100) and bank.in_doubt() == []


async def test_barrier_runs_step_once(server: EmbeddedServer) -> None:
    url = new_database(server)
    accounts = PostgreSQL("accounts", url)
    await accounts.open(binding())
    try:
        await accounts.barriers.create()
        assert await take(accounts, url) == await take(accounts, url, amount=50) == b"took 1"
        assert await accounts.barriers.close(UNDO) is None
        assert await take(accounts, url, UNDO) == b"closed"
        assert await accounts.barriers.close(ROW) == b"took 1"
        assert await accounts.barriers.forget(LATER, 10) == 2
        assert balance(url) == 99
    finally:
        await accounts.close()


@pytest.mark.parametrize(
    ("point", "balances"), [("decide:before", (100, 100)), ("commit:before", (70, 130))]
)
async def test_recovery_resolves_branches_after_crash(
    bank: DurableBank, tmp_path: Path, point: str, balances: tuple[int, int]
) -> None:
    await bank.coordinator.open(sweep=False)
    try:
        with once_at_failpoint(point, crash) as reached, suppress(TransactionError):
            await bank.transfer()
        assert reached and bank.in_doubt()
    finally:
        await bank.coordinator.close()
    successor = DurableBank(tmp_path, *bank.urls)
    await successor.coordinator.open(sweep=False)
    try:
        assert (await successor.coordinator.recover()).clean
        assert await successor.incidents() == []
    finally:
        await successor.coordinator.close()
    assert successor.balances() == balances and successor.in_doubt() == []
