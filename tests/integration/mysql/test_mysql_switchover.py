"""A planned switch to a replica, and a copy of a database on another server."""

from __future__ import annotations

import asyncio

import pytest

from syncpoint import ConfigurationError, Coordinator, TransactionAborted
from syncpoint.adapter import FINISHED
from syncpoint.coordinator.transaction.retries import is_retryable
from syncpoint.mysql import MySQL
from syncpoint.participants.mysql.errors import ReadOnlyServer
from tests.support.marks import long_except
from tests.support.participants.mysql.clients import (
    APIS,
    DEBIT,
    DRIVER_ERRORS,
    POOLED,
    balance,
    execute,
    open_client,
)
from tests.support.proxy import Proxy
from tests.support.servers.mysql import MySQLDatabase, ReplicatedMySQL, new_database
from tests.support.waiting import until


@pytest.fixture
def pair():
    pair = ReplicatedMySQL()
    with pair.primary, pair.replica:
        pair.replicate()
        yield pair


@pytest.mark.parametrize(
    "held", long_except(["XA PREPARE", "XA COMMIT", "INSERT INTO `", "UPDATE account"], "XA COMMIT")
)
async def test_switchover_during_a_statement(pair, held):
    old = new_database(pair.primary)
    new = MySQLDatabase(pair.replica, old.name)
    async with (
        Proxy(old.server.port) as proxy,
        open_client("pooled", old, url=proxy.url(old.url)) as client,
    ):
        proxy.hold(held.encode())
        running = asyncio.create_task(client.run_all(DEBIT, two_phase=True))
        await proxy.held.wait()
        await asyncio.to_thread(pair.switch_over)
        proxy.lead_to(new.server.port, cut=False)
        proxy.deliver.set()
        if held != "XA COMMIT":
            with pytest.raises(TransactionAborted, match="read-only") as raised:
                await running
            assert raised.value.retryable
            await client.run_all(DEBIT)
        else:
            await running
        assert (balance(new), new.prepared()) == (90, [])
        await until(lambda: not old.sessions())


async def test_recovery_draws_nothing_from_a_read_only_server(mysql_database, demote_mysql):
    async with open_client("pooled", mysql_database) as client:
        commit, branches = client.stock.commit, []

        async def record(branch):
            branches.append(branch)
            return await commit(branch)

        client.stock.commit = record
        await client.run_all(DEBIT, two_phase=True)
        for call in (client.stock.recover, lambda: client.stock.rollback(branches[0])):
            demote_mysql(0)
            assert await commit(branches[0]) == FINISHED  # leaves an idle session
            demote_mysql()
            with pytest.raises(ReadOnlyServer):
                await call()
        await until(lambda: not mysql_database.sessions())


@pytest.mark.parametrize("api", POOLED)
async def test_pooled_connection_lost_in_a_statement_is_retryable(mysql_database, api):
    async def body(execute):
        ((session,),) = await execute("SELECT CONNECTION_ID()")
        mysql_database.query(f"KILL {session}")
        await execute(DEBIT)

    async with open_client(api, mysql_database) as client:
        with pytest.raises(DRIVER_ERRORS) as raised:
            await client.run(body)
        assert is_retryable(raised.value)


@pytest.mark.parametrize("api", long_except(APIS, "pooled-blocking", "asyncmy"))
async def test_read_only_error_is_retryable(mysql_database, demote_mysql, api):
    async def body(execute):
        demote_mysql()
        await execute(DEBIT)

    async with open_client(api, mysql_database) as client:
        with pytest.raises(TransactionAborted if api in POOLED else DRIVER_ERRORS) as raised:
            await client.run(body)
        assert is_retryable(raised.value)
        with pytest.raises(TransactionAborted, match="read-only") as raised:
            await client.run_all("SELECT 1")
        assert raised.value.retryable
        await until(lambda: not mysql_database.sessions())


@pytest.mark.parametrize("api", long_except(APIS, "pooled", "asyncmy"))
async def test_commit_is_not_trusted_if_the_server_is_then_read_only(
    mysql_database, demote_mysql, api
):
    async with (
        Proxy(mysql_database.server.port) as proxy,
        open_client(api, mysql_database, url=proxy.url(mysql_database.url)) as client,
    ):
        commit, errors = client.stock.commit, []

        async def commit_during_demotion(branch):
            proxy.hold(b"RELEASE_ALL_LOCKS")
            committing = asyncio.create_task(commit(branch))
            if api in POOLED:  # an enlisted connection bypasses the proxy
                await proxy.held.wait()
            demote_mysql()
            proxy.deliver.set()
            errors.extend(await asyncio.gather(committing, return_exceptions=True))
            demote_mysql(0)
            return await commit(branch)

        client.stock.commit = commit_during_demotion
        await client.run_all(DEBIT, two_phase=True)
        assert (list(map(type, errors)), balance(mysql_database)) == ([ReadOnlyServer], 90)


def test_only_read_only_errors_are_retryable():
    assert is_retryable(DRIVER_ERRORS[0](1836, "Running in read-only mode"))
    error = DRIVER_ERRORS[0](1290, "The server is running with the --secure-file-priv option")
    assert not is_retryable(error)


async def test_copy_on_another_server_is_a_separate_participant(pair):
    first = new_database(pair.primary)
    second = MySQLDatabase(pair.replica, first.name)
    twice = [MySQL("east", first.url), MySQL("west", first.url)]
    async with open_client("pooled", first):
        pass
    with pytest.raises(ConfigurationError, match="are one resource"):
        await Coordinator("memory:", cluster="shop", participants=twice).open()
    await asyncio.to_thread(pair.switch_over)
    first.query("SET GLOBAL read_only = 0")
    shards = [MySQL("east", first.url), MySQL("west", second.url)]
    coordinator = Coordinator("memory:", cluster="shop", participants=shards)
    async with coordinator, coordinator.transaction():
        for shard in shards:
            await execute(await shard.connection(), DEBIT)
    assert balance(first) == balance(second) == 90
