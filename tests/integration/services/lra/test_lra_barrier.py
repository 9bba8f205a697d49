"""The LRA barrier in PostgreSQL: repeats, callbacks without work, drivers, and rows of 0.2.0."""

from __future__ import annotations

import asyncio
from contextlib import nullcontext, suppress

import flask
import psycopg
import pytest
from fastapi import Request

from syncpoint import lra
from syncpoint.coordinator.errors import ConfigurationError
from tests.support.operations.lra.service import running_service
from tests.support.participants.postgres.clients import KINDS, open_client
from tests.support.servers.postgres import query

TAKE = "UPDATE stock SET count = count - 1"
PUT_BACK = "UPDATE stock SET count = count + 1"


@pytest.fixture
async def service(tmp_path, database):
    query(database, "DROP TABLE IF EXISTS stock, syncpoint_lra")
    query(database, "CREATE TABLE stock (count int CHECK (count >= 0))")
    query(database, "INSERT INTO stock VALUES (10)")
    for statement in lra.TABLE.split(";"):
        query(database, statement)
    async with running_service(tmp_path) as service:
        service.count = lambda: query(database, "SELECT count FROM stock")[0][0]

        @service.fastapi.post("/take")
        @service.stock.action
        async def take(request: Request, blocks: int = 1, key: str | None = None):
            async with await psycopg.AsyncConnection.connect(database) as conn:
                for _ in range(blocks):
                    async with lra.barrier(conn, key=key):
                        await conn.execute(TAKE)
            return len(await request.body())

        @service.flask.post("/take")
        @service.stock.action
        def take_blocking():
            with psycopg.connect(database) as conn:
                for _ in range(int(flask.request.args.get("blocks", 1))):
                    with lra.barrier(conn, key=flask.request.args.get("key")):
                        conn.execute(TAKE)
            return str(len(flask.request.get_data()))

        @service.stock.compensate
        async def put_back(action):
            async with await psycopg.AsyncConnection.connect(database) as conn, lra.barrier(conn):
                service.calls.append("compensate")
                await conn.execute(PUT_BACK)

        yield service


async def test_barrier_names_the_fix_for_a_missing_table(service, database):
    query(database, "DROP TABLE syncpoint_lra")

    @service.fastapi.post("/notes")
    @service.stock.action
    async def notes():
        async with await psycopg.AsyncConnection.connect(database) as conn:
            with pytest.raises(psycopg.errors.UndefinedTable) as raised:
                async with lra.barrier(conn):
                    pass
        return raised.value.__notes__

    response = await service.post("/notes", await service.begin(), {})
    assert "syncpoint schema --apply" in response.text


@pytest.mark.parametrize("interface", ["asgi", "wsgi"])
async def test_barrier_drops_repeated_work_and_keeps_other_work(service, interface):
    if interface == "wsgi":
        service.serve_wsgi(service.flask)
    action, large = await service.begin(), b"x" * 1_500_000
    for path, bodies, headers, count in [
        ("/take", (b"chair", b"chair"), {}, 9),
        ("/take", (b"table", b"table"), {}, 8),
        ("/take?blocks=2", (b"", b""), {}, 6),
        ("/take?key=lamp", (b"first", b"second"), {}, 5),
        ("/take", (large, large), {"Idempotency-Key": "1"}, 4),
        ("/take", (large + b"a", large + b"b"), {}, 2),
        ("/take?blocks=2&last", (b"", b""), {}, 0),  # the repeat violates the constraint
    ]:
        requests = [service.post(path, action, headers, content=body) for body in bodies]
        responses = await asyncio.gather(*requests)
        assert [response.text for response in responses] == [str(len(body)) for body in bodies]
        assert service.count() == count, path
    assert await service.daemon.close_action(action) == "Closed"


@pytest.mark.parametrize("interface", ["asgi", "wsgi"])
async def test_barrier_recognizes_chunked_requests(service, interface):
    async def chunks(last):
        yield b"one "
        yield last

    if interface == "wsgi":
        service.serve_wsgi(service.flask)
    action = await service.begin()
    for last in (b"desk", b"desk", b"lamp"):
        assert (await service.post("/take", action, content=chunks(last))).text == "8"
    assert service.count() == 8


async def test_barrier_skips_compensation_of_rolled_back_work(service, database):
    query(database, "UPDATE stock SET count = 0")
    action = await service.begin()
    assert (await service.post("/take", action)).status_code == 500
    assert await service.daemon.status(action) == "Cancelled"
    assert (service.calls, service.count()) == ([], 0)


@pytest.mark.parametrize("in_transaction", [False, True])
async def test_barrier_rejects_work_that_its_compensation_overtook(
    service, database, in_transaction
):
    @service.stock.compensate
    def put_back(action):
        with psycopg.connect(database, row_factory=psycopg.rows.dict_row) as conn:
            if in_transaction:
                conn.execute("SELECT 1")
            with lra.barrier(conn):
                conn.execute(PUT_BACK)

    @service.fastapi.post("/late")
    @service.stock.action
    async def late():
        assert await service.stock.cancel(lra.current().id) == "Cancelled"
        async with await psycopg.AsyncConnection.connect(database) as conn, lra.barrier(conn):
            await conn.execute(TAKE)

    response = await service.http.post("/late")
    assert (response.status_code, service.count()) == (410, 10)
    assert "was compensated before" in response.text


async def test_barrier_counts_only_committed_blocks(service, database):
    failures = [psycopg.errors.SerializationFailure()]

    @service.fastapi.post("/retry")
    @service.stock.action
    def retry():
        with psycopg.connect(database) as conn:
            while True:
                try:
                    with lra.barrier(conn) as is_first:
                        conn.execute(TAKE)
                        if failures:
                            raise failures.pop()
                    return is_first
                except psycopg.errors.SerializationFailure:
                    continue

    action = await service.begin()
    assert [(await service.post("/retry", action)).json() for _ in range(2)] == [True, False]
    assert service.count() == 9


async def test_barrier_lets_cancellation_leave_a_repeat(service, database):
    action = await service.stock.begin()
    async with (
        service.stock.within(action),
        await psycopg.AsyncConnection.connect(database) as conn,
    ):
        async with lra.barrier(conn, key="chair"):
            await conn.execute(TAKE)
        with pytest.raises(asyncio.CancelledError):
            async with lra.barrier(conn, key="chair"):
                await conn.execute(TAKE)
                raise asyncio.CancelledError
    assert service.count() == 9


async def test_barrier_works_in_pipeline_mode(service, database):
    async with service.stock.within(await service.stock.begin()):
        with psycopg.connect(database, autocommit=True) as conn, conn.pipeline():
            for _ in range(2):
                with lra.barrier(conn, key="chair"):
                    conn.execute(TAKE)
    assert service.count() == 9


async def test_barrier_finds_work_under_another_spelling_of_the_id(service):
    action = await service.begin()
    base, _, uid = action.rpartition("/")
    assert (await service.post("/take", f"{base}/{uid.upper()}")).is_success
    assert await service.daemon.cancel(action) == "Cancelled"
    assert service.count() == 10


async def test_barrier_works_in_after_callback(service, database):
    @service.stock.after
    def ended(action):
        for _ in range(2):
            with psycopg.connect(database) as conn, lra.barrier(conn):
                service.calls.append(action.status)

    action = await service.stock.begin()
    await service.stock.cancel(action.id)
    assert service.calls == ["Cancelled"]


async def test_barrier_compensates_and_never_repeats_work_of_0_2_0(service, database):
    action = await service.begin()
    await service.daemon.join(action, service.stock._links.header)
    query(database, f"INSERT INTO syncpoint_lra VALUES ('stock', '{action}', 'open')")
    query(database, TAKE)
    response = await service.post("/take", action)
    assert (response.status_code, service.count()) == (409, 9)
    assert await service.daemon.status(action) == "Active"
    assert await service.daemon.cancel(action) == "Cancelled"
    assert service.count() == 10


async def test_barrier_rejects_repeat_with_unmatched_blocks(service, database):
    @service.fastapi.post("/available")
    @service.stock.action
    def take_available(has_keys: bool):
        with psycopg.connect(database) as conn:
            for amount in (100, 1):  # the first is out of stock
                key = str(amount) if has_keys else None
                with suppress(psycopg.errors.CheckViolation), lra.barrier(conn, key=key):
                    conn.execute("UPDATE stock SET count = count - %s", (amount,))

    for has_keys, repeat_status, count in ((False, 409, 9), (True, 200, 8)):
        action, path = await service.begin(), f"/available?has_keys={has_keys}"
        statuses = [(await service.post(path, action)).status_code for _ in range(2)]
        assert (statuses, service.count()) == ([200, repeat_status], count)
        assert await service.daemon.status(action) == "Active"


async def test_barrier_does_not_repeat_work_after_a_retried_outer_transaction(service, database):
    rollbacks = [True]

    @service.fastapi.post("/outer")
    @service.stock.action
    def retry_outer():
        with psycopg.connect(database) as conn:
            while True:
                conn.execute("SELECT 1")
                with lra.barrier(conn):
                    conn.execute(TAKE)
                if not (rollbacks and rollbacks.pop()):
                    return
                conn.rollback()

    action = await service.begin()
    statuses = [(await service.post("/outer", action)).status_code for _ in range(2)]
    assert (statuses, service.count()) == ([200, 409], 9)


async def assert_work_and_compensation_commit_once(service, client, is_nested):
    def outer():
        return client.transaction() if is_nested else nullcontext()

    async def take(key, statement=TAKE):
        async with outer(), client.enter(lra.barrier(client.target, key=key)) as is_first:
            await client.execute(statement)
        return is_first

    @service.stock.compensate
    async def put_back(action):
        for _ in range(2):
            async with client.enter(lra.barrier(client.target)):
                await client.execute(PUT_BACK)

    action = await service.stock.begin()
    async with service.stock.within(action):
        with pytest.raises(Exception, match="violates check"):
            await take("chair", "UPDATE stock SET count = -1")
        assert [await take("chair"), await take("chair")] == [True, False]
        assert not await take("chair", "UPDATE stock SET count = -1")
        assert service.count() == 9
        assert await service.stock.cancel(action.id) == "Cancelled"
        with pytest.raises(lra.ActionRefused):
            await take("table")
    assert service.count() == 10


async def test_barrier_commits_once_on_every_driver(service, database):
    for kind in KINDS:
        async with open_client(kind, database) as client:
            for is_nested in (False, True):
                await assert_work_and_compensation_commit_once(service, client, is_nested)


async def test_barrier_commits_nothing_of_a_block_that_commits_itself(service, database):
    async def take_and_commit(client):
        async with client.enter(lra.barrier(client.target, key="chair")):
            await client.execute(TAKE)
            await client.commit()

    for kind in KINDS:
        async with service.stock.within(await service.stock.begin()):
            async with open_client(kind, database) as client:
                with pytest.raises(Exception, match="COMMIT inside a barrier"):
                    await take_and_commit(client)
            async with open_client(kind, database) as client:
                async with client.enter(lra.barrier(client.target, key="chair")) as is_first:
                    assert is_first
                with suppress(Exception):  # a repeat's exceptions need not be raised
                    await take_and_commit(client)
        assert service.count() == 10, kind


async def test_barrier_rejects_wrong_syntax_and_other_objects(service, database):
    async with service.stock.within(await service.stock.begin()):
        with pytest.raises(ConfigurationError, match="psycopg, asyncpg or psycopg2"):
            lra.barrier(database)
        async with open_client("asyncpg", database) as client:
            with pytest.raises(ConfigurationError, match="`with` needs a synchronous"):
                lra.barrier(client.target).__enter__()
        async with open_client("psycopg2 Session", database) as client:
            with pytest.raises(ConfigurationError, match="`async with` needs"):
                await lra.barrier(client.target).__aenter__()
