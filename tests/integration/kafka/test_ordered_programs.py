"""Applications with and without `ordered=True`: the races that it fixes, and what it leaves alone.

Every test runs both ways. Without the option, each race must leave its records in the wrong order.
"""

from __future__ import annotations

import asyncio
import secrets
import subprocess
import sys
from contextlib import nullcontext, suppress

import psycopg
import pytest
from sqlalchemy import event, text
from sqlalchemy.exc import IntegrityError
from sqlalchemy.ext.asyncio import AsyncSession
from sqlalchemy.orm import Session
from sqlalchemy.util import await_only

from syncpoint.participants.kafka.outbox.table import DEFINITION, ORDERED_DEFINITION
from syncpoint.testing import rolled_back
from tests.integration.kafka import caller_connections
from tests.integration.kafka.order_service import (
    ORDERS,
    SEND_ORDER,
    UPDATE_ORDER,
    Order,
    assign_status,
    assign_then_send,
    open_caller,
    open_service,
    read_outbox,
    read_status,
)
from tests.support.marks import long, long_except
from tests.support.servers.postgres import query
from tests.support.tools import ROOT


@pytest.fixture(params=[True, long(False)], ids=["ordered", "unordered"])
def ordered(request):
    return request.param


@pytest.fixture(scope="module")
def shared_database(postgres_servers):
    return postgres_servers[0].start().create_database(f"orders_{secrets.token_hex(6)}")


@pytest.fixture
def url(shared_database, ordered):
    """The URL of a database with two orders and an empty outbox."""
    outbox = (ORDERED_DEFINITION if ordered else DEFINITION).create_sql
    reset = "DROP SCHEMA public CASCADE; CREATE SCHEMA public"
    query(shared_database, f"{reset}; {ORDERS}; {outbox}")
    return shared_database


@pytest.fixture
async def shop(url, ordered):
    async with open_service(url, ordered=ordered, log=url) as shop:
        yield shop


@pytest.fixture
async def caller(url, ordered):
    async with open_caller(url, ordered=ordered, log=url) as caller:
        yield caller


async def assert_committed(url, records, status="paid"):
    assert await read_outbox(url) == records
    assert read_status(url) == status


# Races. The request that sends first updates the row last.


async def without_autoflush(shop, status):
    await assign_then_send(shop, status, autoflush=False)


async def send_then_assign(shop, status):
    async with shop.session() as session:
        order = await session.get(Order, 1)
        await shop.send(status)
        await shop.pause()
        order.status = status
        await session.commit()


async def only_second_request_flushes(shop, status):
    async with shop.session() as session:
        await assign_status(session, status)
        if status == "cancelled":
            await session.flush()
        await shop.send(status)
        await shop.pause()
        await session.commit()


async def loaded_by_dependency(shop, status):
    async with AsyncSession(shop.engine) as session:
        order = await session.get(Order, 1)
        async with shop.transaction():
            order.status = status
            await shop.send(status)
            await shop.pause()
            await session.commit()


async def changed_by_dependency(shop, status):
    async with AsyncSession(shop.engine) as session:
        await assign_status(session, status)
        async with shop.transaction():
            await shop.send(status)
            await shop.pause()
            await session.commit()


async def send_in_flush_hook(shop, status):
    async with shop.session() as session:

        @event.listens_for(session.sync_session, "before_flush")
        def announce(*_):
            await_only(shop.send(status))
            await_only(shop.pause())

        await assign_status(session, status)
        await session.commit()


async def raw_sql(shop, status):
    async with shop.transaction():
        await shop.send(status)
        await shop.pause()
        connection = await shop.database.connection()
        await connection.execute("UPDATE orders SET status = %s WHERE id = 1", [status])


async def participant_session(shop, status):
    async with shop.transaction():
        await assign_status(await shop.database.session(), status)
        await shop.send(status)
        await shop.pause()


def blocking_session(shop, status):
    with Session(shop.engine) as session:
        session.get(Order, 1).status = status
        shop.send_blocking(status)
        shop.pause_blocking()
        session.commit()


@pytest.mark.parametrize(
    ("program", "options"),
    [
        (assign_then_send, {}),
        (without_autoflush, {}),
        (send_then_assign, {}),
        (only_second_request_flushes, {}),
        (loaded_by_dependency, {}),
        (changed_by_dependency, {}),
        (send_in_flush_hook, {}),
        (raw_sql, {}),
        (participant_session, {"driver": "asyncpg", "auto_enlist": False}),
        (blocking_session, {"driver": "psycopg2"}),
    ],
)
@pytest.mark.parametrize("ordered", [True, False], ids=["ordered", "unordered"])
async def test_race_keeps_order_only_with_option(url, ordered, program, options):
    async with open_service(url, ordered=ordered, log=url, **options) as shop:
        await shop.race(program)
    await assert_committed(url, UPDATE_ORDER if ordered else SEND_ORDER)


@pytest.mark.parametrize("kind", long_except(caller_connections.CALLERS, "psycopg2-sync"))
async def test_race_of_connection_with_global_transaction(url, ordered, shop, kind):
    async with caller_connections.open_caller(kind, url, ordered=ordered) as own, own.transaction():
        await own.send("paid", key="1")
        async with shop.session() as session:
            await assign_status(session, "cancelled")
            await shop.send("cancelled")
            await session.commit()
        await own.execute("UPDATE orders SET status = 'paid' WHERE id = 1")
    await assert_committed(url, UPDATE_ORDER if ordered else SEND_ORDER)


@pytest.mark.parametrize("ordered", [True, False], ids=["ordered", "unordered"])
async def test_race_of_unflushed_own_sessions_keeps_order_only_with_option(url, ordered, shop):
    async def update(shop, status):
        async with AsyncSession(shop.engine) as session:
            await assign_status(session, status)
            await shop.events.send("orders", status, key="1", connection=session)
            await shop.pause()
            await session.commit()

    await shop.race(update)
    await assert_committed(url, UPDATE_ORDER if ordered else SEND_ORDER)


async def update_in_callee(shop, status):
    async with shop.transaction():
        await shop.call(f"/update/{status}")


async def update_in_caller(shop, status):
    async with shop.session() as session:
        await assign_status(session, status)
        await shop.send(status)
        await shop.call("/nothing")
        await shop.pause()
        await session.commit()


@pytest.mark.parametrize("program", [update_in_callee, update_in_caller])
async def test_race_across_services_keeps_order_only_with_option(url, ordered, caller, program):
    await caller.race(program)
    await assert_committed(url, UPDATE_ORDER if ordered else SEND_ORDER)


def run_django(url, ordered, program):
    arguments = [url, "ordered" if ordered else "unordered", program]
    command = [sys.executable, "-m", "tests.integration.kafka.django_orders", *arguments]
    subprocess.run(command, cwd=ROOT, check=True)


@pytest.mark.parametrize("program", ["race", long("atomic")])
async def test_race_on_django_keeps_order_only_with_option(url, ordered, program):
    run_django(url, ordered, program)
    await assert_committed(url, UPDATE_ORDER if ordered else SEND_ORDER)


# Limits of the option.


async def test_callee_record_is_not_ordered_by_callers_later_update(url, caller):
    """The callee's branch is prepared, and its record numbered, when the call returns."""

    async def update(shop, status):
        async with shop.session() as session:
            await assign_status(session, status)
            await shop.call(f"/send/{status}")
            await shop.pause()
            await session.commit()

    await caller.race(update)
    await assert_committed(url, SEND_ORDER)


async def test_callee_that_shares_outbox_is_published_first_only_with_option(url, ordered, caller):
    """The callee's branch is prepared before the caller's."""
    async with caller.session() as session:
        await assign_status(session, "paid")
        await caller.send("caller")
        await caller.call("/send/callee")
        await session.commit()
    await assert_committed(url, ["callee", "caller"] if ordered else ["caller", "callee"])


async def test_immediate_constraints_number_records_at_send(url, shop):
    async def update(shop, status):
        async with shop.session() as session:
            await session.execute(text("SET CONSTRAINTS ALL IMMEDIATE"))
            await assign_status(session, status)
            await shop.send(status)
            await shop.pause()
            await session.commit()

    await shop.race(update)
    await assert_committed(url, SEND_ORDER)


async def test_truncate_after_send_fails_only_with_option(shop, ordered):
    refused = pytest.raises(psycopg.errors.ObjectInUse, match="pending trigger events")
    with refused if ordered else nullcontext():
        async with rolled_back(shop.coordinator):
            await shop.send("paid")
            connection = await shop.database.connection()
            await connection.execute("TRUNCATE syncpoint_outbox")


# Correct programs, which would break if `send` flushed, took a lock or delayed its INSERT.


async def test_delete_after_send_discards_record(url, shop):
    async with shop.session() as session:
        await shop.send("discarded")
        await session.execute(text("DELETE FROM syncpoint_outbox"))
        await shop.send("kept")
        await session.commit()
    assert await read_outbox(url) == ["kept"]


async def test_session_savepoint_discards_its_record(url, shop):
    async with shop.session() as session:
        order = await assign_status(session, "paid")
        await shop.send("before")
        with suppress(LookupError):
            async with session.begin_nested():
                await session.refresh(order)
                order.status = "discarded"
                await shop.send("discarded")
                raise LookupError
        await shop.send("after")
        await session.commit()
    await assert_committed(url, ["before", "after"])


async def test_driver_savepoint_discards_record_but_not_unflushed_change(url, shop):
    async with shop.session() as session:
        await assign_status(session, "paid")
        connection = await shop.database.connection()
        async with connection.transaction(force_rollback=True):
            await shop.send("discarded")
        await shop.send("paid")
        await session.commit()
    await assert_committed(url, ["paid"])


@pytest.mark.long
async def test_django_savepoint_discards_its_record(url, ordered):
    run_django(url, ordered, "savepoint")
    assert await read_outbox(url) == ["kept"]


async def test_new_object_may_be_incomplete_during_send(url, shop):
    async with shop.session() as session:
        order = Order(id=3)
        session.add(order)
        await shop.send("paid")
        order.status = "paid"
        await session.commit()
    assert await read_outbox(url) == ["paid"]
    assert query(url, "SELECT status FROM orders WHERE id = 3") == [("paid",)]


@pytest.mark.parametrize("autoflush", [True, False])
async def test_change_may_violate_constraint_during_send(url, shop, autoflush):
    async with shop.session(autoflush=autoflush) as session:
        order = await assign_status(session, "shipped")
        await shop.send("shipped")
        order.note = "by post"
        await session.commit()
    await assert_committed(url, ["shipped"], status="shipped")


async def test_unflushed_change_can_be_discarded_after_send(url, shop):
    async with shop.session() as session:
        await assign_status(session, "paid")
        await shop.send("refused")
        await session.rollback()
    await assert_committed(url, ["refused"], status="new")


def send_on_event(shop, session, name):
    event.listen(session.sync_session, name, lambda *_: await_only(shop.send(name)))


async def test_flush_hooks_can_send(url, shop):
    hooks = ["before_flush", "after_flush", "after_flush_postexec"]
    async with shop.session() as session:
        for hook in hooks:
            send_on_event(shop, session, hook)
        await assign_status(session, "paid")
        await shop.send("paid")
        await session.commit()
    await assert_committed(url, ["paid", *hooks])


async def test_hook_of_final_flush_can_send(url, ordered):
    service = open_service(url, "asyncpg", auto_enlist=False, ordered=ordered)
    async with service as shop, shop.transaction():
        session = await shop.database.session()
        await shop.send("paid")
        send_on_event(shop, session, "after_flush")
        await assign_status(session, "paid")
    await assert_committed(url, ["paid", "after_flush"])


async def test_integrity_error_comes_from_session_commit(url, shop):
    with pytest.raises(LookupError, match="conflict"):
        async with shop.session() as session:
            order = await assign_status(session, "paid")
            order.note = "taken"
            await shop.send("paid")
            try:
                await session.commit()
            except IntegrityError as error:
                raise LookupError("conflict") from error
    await assert_committed(url, [], status="new")


async def test_integrity_error_in_savepoint_can_be_announced(url, shop):
    async with shop.session() as session:
        with pytest.raises(IntegrityError):
            async with session.begin_nested():
                order = await assign_status(session, "paid")
                order.note = "taken"
                await shop.send("paid")
        await shop.send("refused")
        await session.commit()
    await assert_committed(url, ["refused"], status="new")


@pytest.mark.parametrize("flushes", [True, False])
async def test_rolled_back_test_can_read_outbox(url, shop, flushes):
    async with rolled_back(shop.coordinator):
        async with shop.session() as own_session:
            session = own_session if flushes else await shop.database.session()
            await assign_status(session, "paid")
            await shop.send("paid")
            if flushes:
                await session.commit()
        connection = await shop.database.connection()
        cursor = await connection.execute("SELECT value FROM syncpoint_outbox")
        assert await cursor.fetchall() == [(b"paid",)]
    await assert_committed(url, [], status="new")


async def test_concurrent_sends_keep_their_order(url, shop):
    async with shop.session() as session:
        await assign_status(session, "paid")
        await asyncio.gather(*map(shop.send, "abcde"))
        await session.commit()
    await assert_committed(url, list("abcde"))


async def test_send_can_run_beside_session_commit(url, shop):
    async with shop.session() as session:
        await assign_status(session, "paid")
        await asyncio.gather(shop.send("paid"), session.commit())
    await assert_committed(url, ["paid"])


async def test_role_at_commit_needs_no_access_to_outbox(url, shop):
    role = f"tenant_{secrets.token_hex(6)}"
    query(url, f"CREATE ROLE {role}")
    query(url, f"GRANT USAGE ON SCHEMA public TO {role}; GRANT ALL ON orders TO {role}")
    async with shop.session() as session:
        await assign_status(session, "paid")
        await shop.send("paid")
        await session.execute(text(f"SET LOCAL ROLE {role}"))
        await session.commit()
    await assert_committed(url, ["paid"])


async def test_keys_in_opposite_order_do_not_deadlock(url, shop):
    async def update_both(shop, status):
        async with shop.session(autoflush=False) as session:
            for order_id in (1, 2) if status == "paid" else (2, 1):
                await assign_status(session, status, order_id)
                await shop.send(status, key=str(order_id))
                await shop.pause()
            await session.commit()

    await shop.race(update_both)
    assert sorted(await read_outbox(url)) == ["cancelled", "cancelled", "paid", "paid"]


async def test_serializable_transactions_do_not_conflict_in_outbox(url, shop):
    query(url, "ANALYZE syncpoint_outbox")  # the planner now prefers a sequential scan
    engine = shop.engine.execution_options(isolation_level="SERIALIZABLE")

    async def insert(shop, status):
        async with shop.transaction(), AsyncSession(engine) as session:
            assert await session.scalar(text("SHOW transaction_isolation")) == "serializable"
            session.add(Order(id=len(status), status=status))
            await shop.send(status, key=status)
            await shop.pause()
            await session.commit()

    await shop.race(insert)
    assert sorted(await read_outbox(url)) == ["cancelled", "paid"]


AUDIT = """
CREATE TABLE audit (value bytea);
CREATE FUNCTION copy_to_audit() RETURNS trigger LANGUAGE plpgsql
    AS 'BEGIN INSERT INTO audit VALUES (NEW.value); RETURN NULL; END';
CREATE TRIGGER audit AFTER INSERT ON syncpoint_outbox FOR EACH ROW EXECUTE FUNCTION copy_to_audit()
"""


async def test_own_insert_trigger_runs_once(url, shop):
    query(url, AUDIT)
    async with shop.transaction():
        await shop.send("paid")
    assert await read_outbox(url) == ["paid"]
    assert query(url, "TABLE audit") == [(b"paid",)]
