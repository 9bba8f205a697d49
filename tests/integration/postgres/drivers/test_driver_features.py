"""Locks, the outbox, sagas, called services, logs and poolers with asyncpg and psycopg2."""

from __future__ import annotations

import asyncio
import secrets
from contextlib import suppress

import asyncpg
import psycopg2
import pytest

from syncpoint import Coordinator, LockLost, Sagas, TransactionAborted, TransactionError
from syncpoint.coordinator.runtime import failpoint
from syncpoint.kafka import Kafka
from syncpoint.postgres import PostgreSQL
from tests.support.closed_port import CLOSED_PORT
from tests.support.marks import long
from tests.support.participants.http.services import open_shop
from tests.support.participants.kafka.outbox import create_outbox_table
from tests.support.participants.postgres.bank import TAKE, Bank
from tests.support.participants.postgres.branches import (
    interrupt_standby_wait,
    missing_standby,
    sessions_waiting_for_standby,
)
from tests.support.participants.postgres.driver_fixtures import (
    assert_aborted_cleanly,
    bank,
    client,
    with_coordinator,
)
from tests.support.participants.postgres.drivers import Client, Ignored
from tests.support.servers.pgbouncer import Pgbouncer
from tests.support.servers.postgres import gids, query
from tests.support.waiting import until, until_blocking

__all__ = ["bank", "client"]


async def test_driver_branch_checks_the_fencing_token(bank, client):
    await bank.accounts._fences.create()
    async with bank.coordinator.lock("alice") as lock:
        await client.transfer(bank, TAKE, lock=lock)
    assert bank.balances() == (99, 101)
    query(bank.direct[0], "UPDATE syncpoint_fence SET token = token + 1000000000000")
    query(bank.direct[0], "UPDATE account SET balance = 100")
    query(bank.direct[1], "UPDATE account SET balance = 100")
    with pytest.raises((LockLost, TransactionAborted), match="later holder"):
        async with bank.coordinator.lock("alice") as lock:
            await client.transfer(bank, TAKE, lock=lock)
    await assert_aborted_cleanly(bank, client)


async def test_driver_branch_holds_the_rows_of_the_outbox(client, database, second_database):
    bank = Bank((create_outbox_table(database), second_database), (client.target, second_database))
    events = Kafka("events", f"127.0.0.1:{CLOSED_PORT}", mode="outbox", outbox=bank.accounts)
    value, headers = b"%s '\\\x00\xff", [("it's \\ %s \u00e9", b'"{,}\\'), ("empty", None)]

    def send(_):
        api = events if client.is_async else events.blocking
        return api.send("orders", value, headers=headers)

    async with with_coordinator(bank, "memory:", events):
        with pytest.raises(ZeroDivisionError):
            await client.transfer(bank, send, lambda _: 1 / 0)
        await client.transfer(bank, send, TAKE)
    rows = query(database, "SELECT key, value, header_keys, header_values FROM syncpoint_outbox")
    assert rows == [(None, value, *map(list, zip(*headers, strict=True)))]
    assert bank.balances() == (99, 101)


async def test_outbox_opens_the_branch_on_the_engine_for_a_later_session(database):
    client = Client("asyncpg-engine", create_outbox_table(database))
    accounts = PostgreSQL("accounts", client.engine)
    events = Kafka("events", f"127.0.0.1:{CLOSED_PORT}", mode="outbox", outbox=accounts)
    coordinator = Coordinator("memory:", cluster="bank", participants=[accounts, events])
    async with coordinator, coordinator.transaction():
        await asyncio.gather(events.send("orders", b"1"), events.send("orders", b"2"))
        await client.execute(await accounts.session(), TAKE)
    await client.close()
    assert query(database, "SELECT count(*) FROM syncpoint_outbox") == [(2,)]


async def test_driver_branch_records_the_decision(client, database, second_database):
    bank, points = Bank((database, second_database), (client.target, second_database)), []
    async with with_coordinator(bank, f"{database}?schema=log_{secrets.token_hex(4)}"):
        failpoint.install(points.append)
        try:
            await client.transfer(bank, TAKE)
        finally:
            failpoint.install(None)
    assert "carry:after" in points and "decide:before" not in points
    assert bank.balances() == (99, 101)


@pytest.mark.parametrize("kind", ["asyncpg-engine", "psycopg2-engine"])
async def test_transactional_saga_step_runs_on_the_engine(kind, database):
    client = Client(kind, database)
    accounts = PostgreSQL("accounts", client.engine)
    coordinator = Coordinator("memory:", cluster="bank", participants=[accounts])
    sagas = Sagas(coordinator)

    async def take() -> None:
        await client.execute(await accounts.session(), TAKE)

    def take_blocking() -> None:
        client.execute(accounts.blocking.session(), TAKE)

    step = sagas.step(transactional=True, harmless=True)(take if client.is_async else take_blocking)

    @sagas.saga
    async def pay() -> None:
        await step()

    async with coordinator:
        await pay()
    await client.close()
    assert query(database, "SELECT balance FROM account WHERE id = 'alice'") == [(99,)]


@pytest.mark.parametrize("kind", ["asyncpg-session", "psycopg2"])
async def test_called_service_enlists_a_driver_connection(
    kind, tmp_path, database, second_database
):
    client = Client(kind, second_database)
    async with open_shop(tmp_path, (database, second_database)) as shop:
        service = shop.payments

        async with client.checkout() as target:

            async def take():
                await service.ledger.enlist(target)
                await client.execute(target, TAKE)

            def take_blocking():
                service.ledger.blocking.enlist(target)
                client.execute(target, TAKE)

            endpoint = service.coordinator.transactional(take if client.is_async else take_blocking)
            service.app.post("/take")(endpoint)
            for commits in (False, True):
                with suppress(ZeroDivisionError):
                    async with shop.coordinator.transaction():
                        await shop.take()
                        (await shop.client.post("/take")).raise_for_status()
                        assert len(gids(second_database)) == 1
                        _ = 1 / commits
                assert await shop.settled() == ((70, 99) if commits else (100, 100))
    await client.close()


async def test_driver_branch_votes_no_without_a_synchronous_standby(bank, client):
    async with missing_standby(bank.direct[0]):
        transfer = asyncio.create_task(client.transfer(bank, TAKE))
        pid, *_ = await until(lambda: sessions_waiting_for_standby(bank.direct[0]))
        await interrupt_standby_wait(bank.direct[0])
        await until(lambda: pid not in sessions_waiting_for_standby(bank.direct[0]))
        await asyncio.to_thread(until_blocking, lambda: not gids(bank.direct[1]))
    with pytest.raises(TransactionAborted, match="no synchronous standby"):
        await transfer
    await assert_aborted_cleanly(bank, client)


@pytest.mark.parametrize("way", ["enlisted", "driver_connection", "dbapi_connection", "cursor"])
async def test_asyncpg_write_after_the_vote_fails(way, database, second_database):
    query(
        second_database,
        "CREATE OR REPLACE FUNCTION gate() RETURNS trigger LANGUAGE plpgsql AS "
        "'BEGIN PERFORM pg_advisory_xact_lock(1); RETURN NULL; END'; "
        "CREATE CONSTRAINT TRIGGER gate AFTER UPDATE ON account INITIALLY DEFERRED "
        "FOR EACH ROW EXECUTE FUNCTION gate()",
    )
    client, enlisted = Client("asyncpg" if way == "enlisted" else "asyncpg-engine", database), []
    bank = Bank((database, second_database), (client.target, second_database))
    gate = await asyncpg.connect(second_database)
    await gate.execute("SELECT pg_advisory_lock(1)")

    async def take(target):
        raw = target
        if way != "enlisted":
            pooled = await (await target.connection()).get_raw_connection()
            raw = pooled.cursor()._connection if way == "cursor" else getattr(pooled, way)
        enlisted.append(getattr(raw, "driver_connection", raw))
        await client.execute(target, TAKE)

    async with bank.coordinator:
        transfer = asyncio.create_task(client.transfer(bank, take))
        await asyncio.to_thread(
            until_blocking, lambda: gids(database) and not enlisted[0].is_in_transaction()
        )
        with pytest.raises(asyncpg.ReadOnlySQLTransactionError):
            await enlisted[0].execute("INSERT INTO entry (note) VALUES ('late')")
        await gate.close()
        await transfer
    await client.close()
    assert bank.balances() == (99, 101)


async def test_asyncpg_connection_must_be_idle_and_of_the_right_api_and_role(
    database, second_database
):
    query(database, "DROP ROLE IF EXISTS stranger; CREATE ROLE stranger LOGIN PASSWORD 'x'")
    bank, raw = Bank((database, second_database)), await asyncpg.connect(database)
    stranger, blocking = (
        await asyncpg.connect(database, user="stranger", password="x"),
        psycopg2.connect(database),
    )
    async with bank.coordinator, bank.coordinator.transaction():
        for candidate, message in ((stranger, "one role"), (blocking, "blocking.enlist")):
            with pytest.raises(TransactionError, match=message):
                await bank.accounts.enlist(candidate)
        async with raw.transaction():
            with pytest.raises(TransactionError, match="open transaction"):
                await bank.accounts.enlist(raw)
        await bank.accounts.enlist(raw)
        await bank.accounts.enlist(raw)
        with pytest.raises(TransactionError, match="can have only one"):
            await bank.accounts.connection()
        with pytest.raises(TransactionError, match="already enlisted"):
            await bank.ledger.enlist(raw)
        with suppress(asyncpg.DivisionByZeroError):
            async with raw.transaction():
                await raw.execute(f"{TAKE}; SELECT 1 / 0")
        await raw.execute(TAKE)
    assert bank.balances() == (99, 100) and not stranger.is_in_transaction()
    await asyncio.gather(raw.close(), stranger.close())
    blocking.close()


@pytest.mark.parametrize("autocommit", [False, True])
@pytest.mark.parametrize("readonly", [None, False])
def test_psycopg2_connection_keeps_its_modes(database, autocommit, readonly):
    accounts, raw = PostgreSQL("accounts", database), psycopg2.connect(database)
    raw.set_session(isolation_level="SERIALIZABLE", readonly=readonly, autocommit=autocommit)
    coordinator = Coordinator("memory:", cluster="bank", participants=[accounts])
    cursor = raw.cursor()

    def show(setting):
        cursor.execute(f"SHOW {setting}")
        return cursor.fetchone()[0]

    try:
        with pytest.raises(TransactionAborted), coordinator.blocking.transaction():
            accounts.blocking.enlist(raw)
            assert show("transaction_isolation") == "serializable"
            cursor.execute(TAKE)
            raw.rollback()
            with pytest.raises(psycopg2.errors.ReadOnlySqlTransaction):
                cursor.execute(TAKE)
    finally:
        coordinator.blocking.close()
    assert (raw.autocommit, raw.readonly) == (autocommit, readonly)
    assert (show("transaction_isolation"), show("transaction_read_only")) == ("serializable", "off")
    raw.close()


async def test_driver_branch_leaves_nothing_in_a_poolers_session(client, database, second_database):
    pooler = Pgbouncer([database], {"pool_mode": "transaction", "default_pool_size": 2})
    try:
        url = pooler.start().urls[0]
        kind = "-".join(filter(None, (client.driver, client.shape)))
        pooled = Client(kind, url)
        bank = Bank((database, second_database), (pooled.target, second_database))
        async with bank.coordinator:
            for steps in (("ROLLBACK",), (Ignored("COMMIT"),), (Ignored("SELECT 1 / 0"),)):
                with pytest.raises(TransactionAborted):
                    await pooled.transfer(bank, TAKE, *steps)
                assert query(url, "SHOW default_transaction_read_only") == [("off",)]
            await assert_aborted_cleanly(bank, pooled)
        await pooled.close()
    finally:
        pooler.close()


@pytest.mark.parametrize("kind", [long("asyncpg-engine"), "psycopg2-session"])
async def test_driver_branch_commits_on_a_server_that_cannot_prepare(
    kind, stock_database, second_database
):
    client = Client(kind, stock_database)
    bank = Bank((stock_database, second_database), (client.target, second_database))
    async with with_coordinator(bank, f"{stock_database}?schema=log_{secrets.token_hex(4)}"):
        await client.transfer(bank, TAKE)
        await client.transfer(bank, "SET TRANSACTION ISOLATION LEVEL SERIALIZABLE", TAKE)
        await client.transfer(bank, "SELECT 1")
    assert bank.balances() == (98, 103)
    async with with_coordinator(bank, "memory:"):
        await client.transfer(bank, "SELECT 1")
        await client.transfer(bank, TAKE, give=False)
        with pytest.raises(TransactionError, match="cannot prepare"):
            await client.transfer(bank, TAKE)
    await client.close()
    assert bank.balances() == (97, 104)
