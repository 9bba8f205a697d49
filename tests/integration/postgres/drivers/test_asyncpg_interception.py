"""SQLAlchemy's asyncpg connections behave alike whether or not their statements are intercepted."""

from __future__ import annotations

import io

import asyncpg
import pytest
from asyncpg.protocol import Protocol

from syncpoint import TransactionAborted
from syncpoint.participants.postgres.orm import asyncpg_adapter
from syncpoint.participants.postgres.twophase.slots import PreparedSlots
from tests.support.participants.postgres.bank import TAKE
from tests.support.participants.postgres.driver_fixtures import assert_aborted_cleanly, bank
from tests.support.participants.postgres.drivers import Client, Ignored

__all__ = ["bank"]


@pytest.fixture(params=[True, False], ids=["intercepted", "fallback"])
def is_intercepted(request, monkeypatch):
    if not request.param:
        monkeypatch.setattr(asyncpg_adapter, "_CAN_INTERCEPT", False)
    return request.param


@pytest.fixture
async def client(is_intercepted, database):
    client = Client("asyncpg-connection", database, connect_args={"statement_cache_size": 0})
    yield client
    await client.close()


@pytest.fixture
async def raw(client):
    """The pool's only connection, which the application has kept from before the transaction."""
    async with client.checkout() as connection:
        return (await connection.get_raw_connection()).driver_connection


def test_only_the_known_protocol_is_intercepted():
    class Extended(Protocol):
        async def pipeline(self):
            """A way to send statements that the adapter does not know."""

    assert asyncpg_adapter.can_intercept(Protocol)
    assert not asyncpg_adapter.can_intercept(Extended)
    assert not asyncpg_adapter.can_intercept(object)


async def test_server_guards_an_ordinary_branch_only_as_fallback(bank, client, raw, is_intercepted):
    async def look(_):
        has_guard = await raw.fetchval("SELECT EXISTS (SELECT FROM pg_cursors WHERE is_holdable)")
        assert has_guard != is_intercepted

    before = dict(vars(raw._protocol))
    await client.transfer(bank, TAKE, look)
    assert bank.balances() == (99, 101)
    assert vars(raw._protocol) == before


async def test_no_method_of_asyncpg_commits_the_branch(bank, client, raw):
    prepared = await raw.prepare("COMMIT", name="early")

    async def fetch_from_cursor(_):
        await (await prepared.cursor()).fetch(1)

    for commit in (
        lambda _: raw.execute("/* done */ end"),
        lambda _: raw.execute(f"{TAKE}; COMMIT AND CHAIN"),
        lambda _: raw.fetch("COMMIT"),
        lambda _: prepared.fetch(),
        lambda _: prepared.executemany([()]),
        fetch_from_cursor,
    ):
        with pytest.raises(asyncpg.UndefinedObjectError, match="COMMIT in a global transaction"):
            await client.transfer(bank, TAKE, commit)
    await assert_aborted_cleanly(bank, client)


@pytest.mark.parametrize("text", [f"ROLLBACK; {TAKE}", "ROLLBACK TO early; COMMIT"])
async def test_script_cannot_roll_back_the_guards(bank, client, raw, text):
    with pytest.raises(asyncpg.PostgresError):
        await client.transfer(bank, TAKE, "SAVEPOINT early", lambda _: raw.execute(text))
    await assert_aborted_cleanly(bank, client)


async def test_commit_after_an_error_only_rolls_back(bank, client):
    with pytest.raises(TransactionAborted, match="sent as text"):
        await client.transfer(bank, TAKE, Ignored("SELECT 1 / 0"), "COMMIT")
    await assert_aborted_cleanly(bank, client)


async def test_no_method_of_asyncpg_writes_after_the_vote(bank, client, raw, monkeypatch):
    prepared = await raw.prepare(TAKE, name="take")
    writes = [
        prepared.fetch,
        lambda: prepared.executemany([()]),
        lambda: raw.execute(TAKE),
        lambda: raw.fetch(TAKE),
        lambda: raw.copy_from_query(f"{TAKE} RETURNING 1", output=io.BytesIO()),
        lambda: raw.copy_to_table("account", source=io.BytesIO(b"carol\t1\n")),
    ]
    prepare = bank.accounts.prepare

    async def prepare_and_write(*args, **options):
        vote = await prepare(*args, **options)
        with pytest.raises(asyncpg.ReadOnlySQLTransactionError):
            await writes.pop()()
        return vote

    monkeypatch.setattr(bank.accounts, "prepare", prepare_and_write)
    for _ in range(6):
        await client.transfer(bank, TAKE)
    await client.run_alone(TAKE)
    assert not writes and bank.balances() == (93, 106)


async def test_rollback_between_the_check_and_prepare_aborts(bank, client, raw, monkeypatch):
    acquire = PreparedSlots.acquire

    async def roll_back_and_acquire(*args):
        await raw.execute("ROLLBACK AND CHAIN")
        await acquire(*args)

    with monkeypatch.context() as patch, pytest.raises(TransactionAborted, match="syncpoint_guard"):
        patch.setattr(PreparedSlots, "acquire", roll_back_and_acquire)
        await client.transfer(bank, f"WITH hidden AS ({TAKE}) SELECT 1")
    await assert_aborted_cleanly(bank, client)
