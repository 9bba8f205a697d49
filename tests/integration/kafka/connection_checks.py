"""The behavior of `send(connection=...)` that is common to every kind of connection.

Each check takes a `Caller` and the URL of a database after `reset_database`.
"""

from __future__ import annotations

import secrets
import threading
from contextlib import suppress

import pytest
from opentelemetry.sdk.trace import TracerProvider
from psycopg import DataError

from syncpoint import ConfigurationError, TransactionAborted, TransactionError
from syncpoint.coordinator import tracing
from syncpoint.coordinator.transaction.context import current
from syncpoint.kafka import Kafka
from syncpoint.participants.kafka.outbox.insert import MAX_ROWS_PER_INSERT, encode_transaction
from syncpoint.participants.kafka.outbox.table import CREATE
from syncpoint.participants.memory import Memory
from tests.integration.kafka.caller_connections import ORM_KINDS, Caller, resolve
from tests.support.participants.kafka.outbox import UNREACHABLE_BROKER
from tests.support.servers.postgres import query

WRITE = "INSERT INTO orders DEFAULT VALUES"


def reset_database(url):
    drop = "DROP SCHEMA IF EXISTS public, tenant CASCADE"
    create = "CREATE SCHEMA public; GRANT USAGE ON SCHEMA public TO PUBLIC"
    query(url, f"{drop}; {create}; CREATE TABLE orders (id serial PRIMARY KEY); {CREATE}")
    return url


def read_values(url, schema="public"):
    rows = query(url, f"SELECT value FROM {schema}.syncpoint_outbox ORDER BY id")
    return [value.decode() for (value,) in rows]


def assert_stored(url, values, orders):
    assert (read_values(url), len(query(url, "TABLE orders"))) == (values, orders)


async def record_shares_commit_and_rollback(caller, url):
    with suppress(LookupError):
        async with caller.transaction():
            await caller.send("discarded")
            await caller.execute(WRITE)
            raise LookupError
    async with caller.transaction():
        await caller.execute(WRITE)
        assert (await caller.send(json={"item": "chair"})).result() is None
        assert_stored(url, [], 0)
    assert_stored(url, ['{"item":"chair"}'], 1)


async def record_shares_savepoint_without_statements(caller, url):
    async with caller.transaction():
        for value in "ab":
            with suppress(LookupError):
                async with caller.transaction(is_nested=True):
                    await caller.send("discarded")
                    raise LookupError
            async with caller.transaction(is_nested=True):
                await caller.send(value)
    assert read_values(url) == ["a", "b"]


async def send_needs_no_thread_connection_or_coordinator(caller, url):
    def list_backends():
        others = "datname = current_database() AND pid <> pg_backend_pid() AND usename IS NOT NULL"
        return set(
            query(url, f"SELECT pid FROM pg_stat_activity WHERE {others} AND query !~ 'pg_'")
        )

    named = Caller(caller.kind, caller.connection, "ledger")
    async with caller.transaction():
        await caller.execute(WRITE)
        threads, backends = set(threading.enumerate()), list_backends()
        await caller.send("a")
        await named.send("b")
        assert set(threading.enumerate()) <= threads and list_backends() <= backends
    assert read_values(url) == ["a", "b"]


async def large_batch_keeps_order_and_is_sent_once(caller, url):
    values = [str(number) for number in range(MAX_ROWS_PER_INSERT + 1)]
    batch = caller.events.create_batch()
    assert all(batch.append(value=value) for value in values)
    async with caller.transaction():
        await caller.send_batch(caller.events.create_batch())
        await caller.send_batch(batch)
        with pytest.raises(TransactionError, match="sent before"):
            await caller.send_batch(batch)
    assert read_values(url) == values


async def invalid_argument_leaves_transaction_alone(caller, url):
    batch = caller.events.create_batch()
    for key in [None] * MAX_ROWS_PER_INSERT + ["a\0"]:
        assert batch.append(value="", headers=key and {key: ""})
    async with caller.transaction():
        await caller.execute(WRITE)
        for name, value in {"topic": "a b", "key": 1, "json": object(), "partition": -1}.items():
            with pytest.raises(TransactionError, match=name):
                await caller.send(**{name: value})
        with pytest.raises(DataError, match="NUL"):
            await caller.send_batch(batch)
        await caller.send("kept")
    assert_stored(url, ["kept"], 1)


async def wrong_form_raises_without_await(caller, url):
    other = caller.kafka.blocking if caller.is_async else caller.kafka
    fix = r"await events\.send" if caller.is_async else r"events\.blocking\.send"
    with pytest.raises(ConfigurationError, match=f"Fix: .*{fix}"):
        other.send("orders", connection=caller.connection)
    with pytest.raises(ConfigurationError, match=f"Fix: .*{fix}_batch"):
        other.send_batch(other.create_batch(), "orders", partition=0, connection=caller.connection)


async def other_mode_is_rejected(caller, url):
    direct = Kafka("events", UNREACHABLE_BROKER, mode="prepared")
    with pytest.raises(ConfigurationError, match="needs mode outbox"):
        (direct if caller.is_async else direct.blocking).send("a", connection=caller.connection)


async def setup_errors_name_fix_but_not_record(caller, url):
    role = f"sender_{secrets.token_hex(6)}"
    query(url, f"CREATE ROLE {role}")
    ordered = Caller(caller.kind, caller.connection, caller.database, ordered=True)
    missing = "no table.*`connection=`.*of the participant .*syncpoint outbox create events"
    for sender, statement, message in (
        (caller, "SET LOCAL search_path = nowhere", missing),
        (caller, f"SET LOCAL ROLE {role}", "permission denied.* Fix: "),
        (ordered, WRITE, "not set up to keep records in order"),
    ):
        with pytest.raises(ConfigurationError, match=message) as raised:
            async with caller.transaction():
                await caller.execute(statement)
                await sender.send("secret")
        assert "secret" not in str(raised.value) and b"secret".hex() not in str(raised.value)
    query(url, f"GRANT INSERT ON syncpoint_outbox TO {role}")
    async with caller.transaction():
        await caller.execute(f"SET LOCAL ROLE {role}")
        await caller.send("allowed")
    assert_stored(url, ["allowed"], 0)


async def outbox_of_tenant_is_refused(caller, url):
    async def send_on_each_path(paths):
        for path in paths:
            async with caller.transaction():
                await caller.execute(f"SET LOCAL search_path = {path}")
                if path != "tenant, public":
                    await caller.send(path)
                    continue
                with pytest.raises(ConfigurationError, match=r"tenant\.sync.*public\.sync.*Fix"):
                    await caller.send(path)
                await caller.execute(WRITE)

    async def send_in_global_transaction(path):
        await caller.enlist_driver()
        await caller.execute(f"SET LOCAL search_path = {path}")
        await caller.send("global")
        if caller.kind in ORM_KINDS:
            await resolve(caller.connection.commit())

    await send_on_each_path(["public"] * 6)  # psycopg prepares the statement
    query(url, f"CREATE SCHEMA tenant; SET search_path = tenant; {CREATE}")
    await send_on_each_path(["tenant, public", "other, public", "tenant, public"])
    with pytest.raises(ConfigurationError, match=r"search_path leads to another.*public\.sync"):
        await caller.run_global(lambda: send_in_global_transaction("tenant, public"))
    await caller.run_global(lambda: send_in_global_transaction("public, tenant"))
    assert_stored(url, [*["public"] * 6, "other, public", "global"], 2)
    assert read_values(url, "tenant") == []


async def record_continues_current_span(caller, url):
    provider = TracerProvider()
    tracing.install(provider)
    try:
        with provider.get_tracer("shop").start_as_current_span("request") as span:
            batch = caller.events.create_batch()
            batch.append(value="")
            async with caller.transaction():
                await caller.send("")
                await caller.send_batch(batch)
    finally:
        tracing.uninstall()
    parent = b"00-%032x-%016x" % (span.context.trace_id, span.context.span_id)
    headers = query(url, "SELECT header_keys, header_values[1] FROM syncpoint_outbox")
    assert [(keys, value[:-3]) for keys, value in headers] == [(["traceparent"], parent)] * 2


async def joined_object_equals_plain_send(caller, url):
    """A row names its transaction in `created_at`, so that the relay waits for it (I13)."""

    async def commit():
        await caller.enlist_driver()
        await caller.send("a", key="k")
        await resolve(caller.events.send("orders", "a", key="k"))
        if caller.kind in ORM_KINDS:
            await resolve(caller.connection.commit())
        return encode_transaction(current().id)

    async def swallow_invalid_record():
        await caller.enlist_driver()
        await caller.send("discarded")
        with suppress(TransactionError):
            await caller.send(key=1)

    stamp = await caller.run_global(commit, Memory("other"))
    with pytest.raises(TransactionAborted, match="key must be"):
        await caller.run_global(swallow_invalid_record)
    columns = "to_jsonb(entry) - 'id', extract(epoch FROM created_at) * 1000000"
    first, second = query(url, f"SELECT {columns} FROM syncpoint_outbox AS entry")
    assert first == second and first[1] == stamp


CHECKS = (
    record_shares_commit_and_rollback,
    record_shares_savepoint_without_statements,
    send_needs_no_thread_connection_or_coordinator,
    large_batch_keeps_order_and_is_sent_once,
    invalid_argument_leaves_transaction_alone,
    wrong_form_raises_without_await,
    other_mode_is_rejected,
    setup_errors_name_fix_but_not_record,
    outbox_of_tenant_is_refused,
    record_continues_current_span,
    joined_object_equals_plain_send,
)
