"""`send()` stores a record only in the table that its participant's relay reads."""

from __future__ import annotations

import asyncio
import secrets
import shutil
import subprocess
import sys
from contextlib import AsyncExitStack

import pytest

from syncpoint import ConfigurationError, TransactionError
from syncpoint.participants.kafka.outbox.table import ORDERED_DEFINITION
from syncpoint.postgres import PostgreSQL
from tests.integration.kafka.caller_connections import (
    DRIVERS,
    SESSIONS,
    Caller,
    enter,
    open_caller,
    resolve,
)
from tests.integration.kafka.connection_checks import (
    WRITE,
    assert_stored,
    read_values,
    reset_database,
)
from tests.support.marks import long_except
from tests.support.servers.pgbouncer import Pgbouncer
from tests.support.servers.postgres import new_server, query
from tests.support.tools import ROOT

KINDS = long_except(DRIVERS + SESSIONS, *DRIVERS, SESSIONS[0], SESSIONS[-1])
TENANT = f"CREATE SCHEMA tenant; SET LOCAL search_path = tenant; {ORDERED_DEFINITION.create_sql}"


def create_database(server):
    return reset_database(server.create_database(f"outbox_{secrets.token_hex(6)}"))


@pytest.fixture(scope="module")
def urls(postgres_servers):
    return [create_database(postgres_servers[0].start()) for _ in range(2)]


@pytest.fixture
def url(urls):
    return reset_database(urls[0])


@pytest.fixture
def other_url(urls):
    return reset_database(urls[1])


async def send_on(kind, url, sender, value, **options):
    """Send with the participants of `sender`, on a new connection."""
    async with open_caller(kind, url, **options) as own, own.transaction():
        sender.connection = own.connection
        await sender.send(value)


@pytest.mark.parametrize("kind", KINDS)
async def test_other_database_is_refused(url, other_url, kind):
    sender = Caller(kind, None, PostgreSQL("ledger", url))
    for _ in range(2):  # before and after the outbox has been identified
        with pytest.raises(ConfigurationError, match=r"leads to outbox_.*no relay.*Fix: "):
            await send_on(kind, other_url, sender, "lost")
        await send_on(kind, url, sender, "kept")
    assert (read_values(url), read_values(other_url)) == (["kept"] * 2, [])


async def test_database_made_from_template_is_refused(postgres_servers):
    server = postgres_servers[0].start()
    name = f"template_{secrets.token_hex(6)}"
    url = server.create_database(name)
    sender = Caller("psycopg-sync", None, PostgreSQL("ledger", url))
    async with open_caller("psycopg-sync", url, autocommit=True) as owner:
        await owner.execute(ORDERED_DEFINITION.create_sql)
        await owner.execute(f"CREATE DATABASE {name}_copy TEMPLATE {name}")
    await send_on("psycopg-sync", url, sender, "kept")
    with pytest.raises(ConfigurationError, match=f"leads to {name}_copy"):
        await send_on("psycopg-sync", server.url(f"{name}_copy"), sender, "lost")


async def test_restarted_server_is_accepted_and_its_physical_copy_is_refused():
    with new_server() as server, new_server() as copy:
        url = reset_database(server.create_database("shop"))
        sender = Caller("psycopg-sync", None, PostgreSQL("ledger", url))
        await send_on("psycopg-sync", url, sender, "before")
        for each in (server, copy):
            each.stop()
        shutil.rmtree(copy._data)
        command = ["cp", "-a", server._data, copy._data]  # keeps the owner
        await asyncio.to_thread(subprocess.run, command, check=True)
        for each in (server, copy):
            each.start()
        copy_url = url.replace(f":{server.port}/", f":{copy.port}/")
        with pytest.raises(ConfigurationError, match="on another server"):
            await send_on("psycopg-sync", copy_url, sender, "lost")
        await send_on("psycopg-sync", server.url("shop"), sender, "after")
        assert read_values(server.url("shop")) == ["before", "after"]


async def test_address_of_pooler_and_recreated_table_are_accepted(url):
    with Pgbouncer([url], {"pool_mode": "transaction"}) as pooler:
        for kind in DRIVERS:
            for outbox, given in ((url, pooler.urls[0]), (pooler.urls[0], url)):
                sender = Caller(kind, None, PostgreSQL("ledger", outbox))
                for value in ("original", "restored"):
                    await send_on(kind, given, sender, value)
                    assert read_values(url) == [value]
                    reset_database(url)


@pytest.mark.parametrize("kind", KINDS)
async def test_tenant_with_its_own_participant_uses_its_own_table(url, kind):
    query(url, TENANT)
    tenant = PostgreSQL("ledger", f"{url}?options=-csearch_path%3Dtenant")
    async with open_caller(kind, url, has_codecs=True) as own:
        caller = Caller(kind, own.connection, tenant)
        async with caller.transaction():
            with pytest.raises(ConfigurationError, match=r"leads to \w+\.public\."):
                await caller.send("lost")
            await caller.execute("SET LOCAL search_path = tenant")
            await caller.send("kept")
    assert (read_values(url), read_values(url, "tenant")) == ([], ["kept"])


@pytest.mark.parametrize("is_global", [False, True])
@pytest.mark.parametrize("kind", ["psycopg-sync", "psycopg-async"])
async def test_pipeline_hides_no_refusal(url, kind, is_global):
    query(url, TENANT)
    async with open_caller(kind, url) as caller:

        async def send(path):
            if is_global:
                caller.connection = await resolve(caller.database_api.connection())
            async with AsyncExitStack() as stack:
                if not is_global:
                    await stack.enter_async_context(caller.transaction())
                await enter(stack, caller.connection.pipeline())
                await caller.execute(WRITE)
                await caller.send(path)
                await caller.execute(f"SET LOCAL search_path = {path}")
                await caller.send(path)

        def run(path):
            return caller.run_global(lambda: send(path)) if is_global else send(path)

        await run("public")
        with pytest.raises(ConfigurationError, match="no relay would publish"):
            await run("tenant")
    assert_stored(url, ["public"] * 2, 1)
    assert read_values(url, "tenant") == []


async def test_concurrent_first_sends_keep_their_order(url):
    query(url, TENANT)
    async with open_caller("psycopg-async", url) as caller, caller.transaction():
        await asyncio.gather(*map(caller.send, "abc"))
    assert read_values(url) == ["a", "b", "c"]


async def test_discarded_row_raises(url):
    query(
        url,
        "CREATE FUNCTION discard() RETURNS trigger LANGUAGE plpgsql AS 'BEGIN RETURN NULL; END'; "
        "CREATE TRIGGER discard BEFORE INSERT ON syncpoint_outbox "
        "FOR EACH ROW EXECUTE FUNCTION discard()",
    )
    async with open_caller("psycopg-sync", url) as caller:
        with pytest.raises(TransactionError, match="stored no row"):
            await caller.send("")


def test_django_receiver_sends_in_the_database_of_its_row(url, other_url):
    program = "tests.integration.kafka.django_regions"
    subprocess.run([sys.executable, "-m", program, url, other_url], cwd=ROOT, check=True)
