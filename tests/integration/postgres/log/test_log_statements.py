"""The PostgreSQL log's prepared statements, their plans, and its `record` function."""

from __future__ import annotations

import asyncio
import itertools
import zlib
from contextlib import asynccontextmanager

import psycopg
import pytest

from syncpoint.coordinator.errors import LogUnavailable
from syncpoint.coordinator.stores.evaluation import collect_access_set
from syncpoint.coordinator.stores.operations import (
    Compare,
    CompareOperator,
    CompareTarget,
    Delete,
    Get,
    KVTransaction,
    Put,
    PutIfAbsent,
)
from syncpoint.coordinator.stores.postgresql import session as store_session
from syncpoint.coordinator.stores.postgresql.client import PostgresStore
from syncpoint.coordinator.stores.postgresql.sql import LOCK_BUCKETS
from syncpoint.coordinator.stores.postgresql.url import PostgresURL
from tests.support.servers.pgbouncer import Pgbouncer
from tests.support.servers.postgres import new_log, query

GUARDS = (
    Compare(b"identity", CompareTarget.MODIFIED, CompareOperator.EQUAL, 1),
    Compare(b"horizon", CompareTarget.VALUE, CompareOperator.LESS, b"\1"),
)
VALUE = b"\0'\\\"{,}$1 NULL\xff"
PREPARED = "SELECT name, generic_plans FROM pg_prepared_statements"


@pytest.fixture
def url(postgres_server):
    return new_log(postgres_server)


@asynccontextmanager
async def opened(url):
    store = PostgresStore(PostgresURL.parse(url), durable=False)
    await store.open()
    try:
        await store.perform(KVTransaction(then=(Put(b"identity", b""), Put(b"horizon", b"\0"))))
        await run_in_session(store, f"UPDATE {store.url.schema}.log SET modified = 1")
        yield store
    finally:
        await store.close()


async def run_in_session(store, message):
    (session,) = store._idle
    return await session.query(message, 30)


async def run_every_request(store, key):
    extra = key + b"/extra"
    put = KVTransaction(GUARDS, (PutIfAbsent(key, VALUE, extra, VALUE),))
    assert (await store.perform(put)).results[0].succeeded
    assert not (await store.perform(put)).results[0].succeeded
    is_same = Compare(extra, CompareTarget.VALUE, CompareOperator.EQUAL, VALUE)
    delete = KVTransaction((is_same,), (Delete(extra),), (Get(extra),))
    assert (await store.perform(KVTransaction(GUARDS, (delete,)))).results[0].succeeded
    (before,) = (await store.get(Get(key))).pairs
    assert before.value == VALUE
    await store.perform(KVTransaction(GUARDS, (Put(key, b""), Put(extra, VALUE))))
    (after,) = (await store.get(Get(key))).pairs
    assert (after.value, after.created) == (b"", before.created)
    assert after.modified > before.modified
    await store.perform(KVTransaction(GUARDS, (Delete(extra),)))
    assert not (await store.get(Get(extra))).pairs
    await store.perform(KVTransaction(then=(Put(extra, VALUE),)))
    page = Get(key, key + b"0", 1, values=(VALUE,))
    for txn in (KVTransaction(then=(page,)), KVTransaction(GUARDS, (page,))):
        assert [pair.key for pair in (await store.perform(txn)).results[0].pairs] == [extra]


def record_call(store, key, condition="true", *, exclusive=False):
    call = store.statements.write(GUARDS, [Put(key, VALUE)], condition, exclusive=exclusive)
    return f"SELECT {call}"


async def test_statements_are_prepared_once_for_each_session(url):
    async with opened(url) as store:
        await run_every_request(store, b"first")
        first = dict((await run_in_session(store, PREPARED))[0])
        await run_every_request(store, b"second")
        second = dict((await run_in_session(store, PREPARED))[0])
    assert first and second.keys() == first.keys()
    assert all(second[name] > first[name] for name in first)


async def test_prepared_statements_are_limited(url, monkeypatch):
    monkeypatch.setattr(store_session, "MAX_PREPARED", 1)
    async with opened(url) as store:
        await store.perform(KVTransaction(GUARDS, (Put(b"first", b""),)))
        before = await run_in_session(store, PREPARED)
        await run_every_request(store, b"key")
        assert await run_in_session(store, PREPARED) == before


async def test_values_do_not_depend_on_string_syntax(url):
    async with opened(url) as store:
        await run_in_session(store, "SET standard_conforming_strings = off")
        await run_every_request(store, b"key")
        await run_in_session(store, record_call(store, b"record"))
        assert (await store.get(Get(b"record"))).pairs[0].value == VALUE


@pytest.mark.parametrize("fault", ["vanished", "duplicate"])
async def test_write_is_applied_once_when_backend_has_other_statements(url, fault):
    async with opened(url) as store:
        await run_every_request(store, b"first")
        if fault == "vanished":
            await run_in_session(store, "DEALLOCATE ALL")
        else:
            store._idle[0]._prepared.clear()
        await run_every_request(store, b"second")


async def test_statements_are_prepared_again_after_a_failed_first_use(url, postgres_server):
    async with opened(url) as store:
        put = KVTransaction(GUARDS, (PutIfAbsent(b"key", VALUE),))
        with psycopg.connect(postgres_server.url()) as blocking:
            blocking.execute(f"LOCK TABLE {store.url.schema}.log")
            with pytest.raises(LogUnavailable, match="has locked"):
                await store.perform_once(put)
        assert await run_in_session(store, PREPARED) == [[]]
        await run_every_request(store, b"key")
        assert await run_in_session(store, PREPARED) != [[]]


async def test_nothing_is_prepared_behind_a_pooler(url, postgres_server):
    settings = {"pool_mode": "transaction", "default_pool_size": "1"}
    with Pgbouncer([postgres_server.url()], settings) as pooler:
        async with opened(f"{pooler.urls[0]}?schema={PostgresURL.parse(url).schema}") as store:
            await asyncio.gather(*(run_every_request(store, b"key%d" % n) for n in range(3)))
            assert await store.select(PREPARED) == []


async def test_plans_made_for_an_empty_table_never_read_all_rows(url):
    async with opened(url) as store:
        table = f"{store.url.schema}.log"
        await run_in_session(store, f"ALTER TABLE {table} SET (autovacuum_enabled = off)")
        await run_in_session(store, f"VACUUM ANALYZE {table}")
        for number in range(10):  # the server caches a function's plans after five calls
            await run_every_request(store, b"key%d" % number)
            await run_in_session(store, record_call(store, b"record%d" % number))
        await run_in_session(
            store,
            f"INSERT INTO {table} SELECT ('filler' || n)::bytea, '', 1, 1 "
            "FROM generate_series(1, 5000) AS n; "
            # A scan for one row stops when it finds it, so that row moves to the table's end.
            f"DELETE FROM {table} WHERE key = 'horizon'; "
            f"INSERT INTO {table} VALUES ('horizon', decode('00', 'hex'), 1, 1)",
        )
        # Statistics of earlier transactions may be flushed at any time, so one message does all.
        counters = (
            f"SELECT seq_tup_read + idx_tup_fetch FROM pg_stat_xact_user_tables "
            f"WHERE relid = '{table}'::regclass; "
        )
        (session,), sql, guard = store._idle, store.statements, store.continuity.guard
        bind = session.new_binder()
        write = collect_access_set(KVTransaction(GUARDS, (Put(b"new", b""),)))
        page = Get(b"a", b"z", 10, values=(b"",))
        beat = Put(b"key0", b"")
        scripts = (
            sql.begin_read(collect_access_set(KVTransaction(GUARDS, (page,))), guard, bind),
            sql.put_and_read([], collect_access_set(KVTransaction(then=(page,))), guard, bind),
            sql.put_and_read([beat], collect_access_set(KVTransaction(then=(beat,))), guard, bind),
            f"{record_call(store, b'last')}; ",
            sql.put_if_absent(GUARDS, [PutIfAbsent(b"new", VALUE, b"extra", VALUE)], guard, bind),
            sql.delete(GUARDS, {b"extra": VALUE}, guard, bind),
            sql.begin_write(write, guard, bind),
        )
        assert not bind.take_added()
        for script in scripts:
            body = script.partition("READ WRITE; ")[2] or script
            ((before,),), *_, ((after,),) = await session.query(counters + body + counters, 30)
            assert 0 < after - before < 100, script


@pytest.mark.parametrize("condition", ["false", "NULL"])
async def test_record_function_rejects_a_condition_that_is_not_true(
    url, postgres_server, condition
):
    async with opened(url) as store:
        with pytest.raises(psycopg.Error, match="does not take the decision"):
            query(postgres_server.url(), record_call(store, b"key", condition))
        assert not (await store.get(Get(b"key"))).pairs


async def test_record_function_excludes_readers_of_the_first_lock_bucket(url, postgres_server):
    async with opened(url) as store:
        salt = zlib.crc32(store.url.schema.encode())
        keys = (b"key%d" % number for number in itertools.count())
        key = next(key for key in keys if zlib.crc32(key, salt) % LOCK_BUCKETS == 0)
        is_absent = Compare(key, CompareTarget.CREATED, CompareOperator.EQUAL, 0)
        with psycopg.connect(postgres_server.url()) as recording:
            recording.execute(record_call(store, key, exclusive=True))
            with pytest.raises(LogUnavailable, match="has locked"):
                await store.perform_once(KVTransaction((is_absent,), (Put(b"other", b""),)))
