"""Interrupt a call at each point where its task suspends.

After each interruption, all participants or none have the data, in agreement with the caller's
result. Nothing is held (I14), and the next calls commit.
"""

from __future__ import annotations

import asyncio
import itertools
from contextlib import suppress

import pytest
from sqlalchemy.util import greenlet_spawn

from syncpoint import AlreadyDecided
from syncpoint.coordinator.transaction import idempotency
from syncpoint.participants.orm.sqlalchemy import auto_enlist
from tests.integration.cancellation.application import INSERT, Application
from tests.integration.cancellation.shapes import SHAPES, WITHOUT_BODY
from tests.integration.cancellation.victim import Cause, Victim
from tests.support.waiting import PATIENCE, until

SAMPLE = [
    ("key", Cause.LATE),
    ("two-databases", Cause.DEADLINE),
    ("psycopg-own-session", Cause.SIBLING),
    ("synchronous-engine", Cause.LATE),
    ("aiohttp-stalled", Cause.SCOPE),
    ("aiomysql-own-session", Cause.SCOPE),
]
MATRIX = [
    pytest.param(shape, cause, marks=[pytest.mark.kafka4] if shape == "kafka-prepared" else [])
    for shape, cause in itertools.product(SHAPES, Cause)
    if shape not in WITHOUT_BODY or cause not in (Cause.SIBLING, Cause.DEADLINE)
]

numbers = itertools.count(1)


async def commit(app, call, number, patience=PATIENCE):
    with suppress(AlreadyDecided):
        await asyncio.wait_for(call(number), patience)
    await until(lambda: app.count_stored(number) == {1})


async def check_victim(app, call, victim, *, is_busy=False, patience=PATIENCE):
    """Run one interrupted call. If it `is_busy`, one call precedes it and another follows it."""
    app.victim = victim
    calls = [victim.run(call)]
    if is_busy:
        calls = [commit(app, call, next(numbers)), *calls, commit(app, call, next(numbers))]
    try:
        await asyncio.wait_for(asyncio.gather(*calls), PATIENCE)
        app.victim = None
        if victim.place and victim.cause in (Cause.EARLY, Cause.LATE):
            assert isinstance(victim.error, asyncio.CancelledError)
        await until(lambda: not app.list_held(), timeout=patience)
        await commit(app, call, next(numbers))
        await until(lambda: app.count_stored(victim.number) in victim.list_allowed_counts())
        if app.is_idempotent:
            await commit(app, call, victim.number, patience)
    except Exception as error:
        error.add_note(f"interrupted in {' > '.join(victim.place)}")
        error.add_note(f"the caller received {victim.error!r}; held: {app.list_held()}")
        raise


async def check_each_suspension(app, call, cause, *, body_raises=False, **options):
    for position in itertools.count(1):
        victim = Victim(next(numbers), cause, position, body_raises=body_raises)
        await check_victim(app, call, victim, **options)
        if not victim.place:
            assert position > 1, "the call was not interrupted"
            return


async def open_warm(app, shape):
    call = await SHAPES[shape](app)
    await app.open()
    await commit(app, call, next(numbers))
    return call


@pytest.mark.parametrize(("shape", "cause"), SAMPLE)
async def test_sample_of_interrupted_calls_holds_nothing(app, shape, cause):
    await check_each_suspension(app, await open_warm(app, shape), cause)


@pytest.mark.long
@pytest.mark.parametrize(("shape", "cause"), MATRIX)
async def test_interrupted_call_holds_nothing(app, shape, cause):
    call = await open_warm(app, shape)
    await check_each_suspension(app, call, cause)
    await check_each_suspension(app, call, cause, is_busy=True)
    raises_too_early = "snapshot" in shape and cause is Cause.DEADLINE  # before any transaction
    if shape not in WITHOUT_BODY and cause is not Cause.SIBLING and not raises_too_early:
        await check_each_suspension(app, call, cause, body_raises=True)


@pytest.mark.long
@pytest.mark.parametrize("cause", [Cause.SCOPE, Cause.SIBLING])
@pytest.mark.parametrize("shape", ["key", "psycopg-own-session", "asyncpg-own-session", "mysql"])
async def test_interrupted_first_call_holds_nothing(request, shape, cause):
    """A coordinator's first call also logs in, identifies the servers and registers its name."""
    for position in itertools.count(1):
        async with Application(request) as app:
            call = await SHAPES[shape](app)
            await app.open()
            victim = Victim(next(numbers), cause, position)
            await check_victim(app, call, victim)
        if not victim.place:
            assert position > 1, "the call was not interrupted"
            return


async def test_probe_finds_an_open_mysql_transaction(app):
    database = app.add_database("mysql")
    async with app.add_coordinator(database) as coordinator, coordinator.transaction():
        async with (await database.connection()).cursor() as cursor:
            await cursor.execute(INSERT.format(next(numbers)))
        assert app.probes["open in mysql"]()


async def test_planted_leak_of_a_key_is_detected(app, monkeypatch):
    call = await open_warm(app, "key")
    monkeypatch.setattr(idempotency, "_abort_unstarted", lambda *_: asyncio.sleep(0))
    with pytest.raises(TimeoutError, match="_acquire_key_and_begin"):
        await check_each_suspension(app, call, Cause.LATE, patience=5)


async def test_planted_leak_of_a_connection_is_detected(app, monkeypatch):
    call = await open_warm(app, "psycopg-own-session")
    leaked = []
    with monkeypatch.context() as patch:
        patch.setattr(auto_enlist, "_release", leaked.append)
        with pytest.raises(AssertionError, match=r"held: \[.+\]"):
            await check_each_suspension(app, call, Cause.SIBLING, patience=2)
    await greenlet_spawn(auto_enlist._release, *leaked)
