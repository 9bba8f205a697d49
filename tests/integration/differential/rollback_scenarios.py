"""Error handling by `rollback()` under "strict", with SQLAlchemy's "create_savepoint"."""

from __future__ import annotations

import asyncio
from contextlib import suppress

from sqlalchemy import select
from sqlalchemy.exc import DBAPIError, IntegrityError
from sqlalchemy.ext.asyncio import AsyncSession
from sqlalchemy.orm import Session

from tests.integration.differential.comparison import (
    ABORTED,
    POSTGRESQL,
    Difference,
    Scenarios,
    differs,
)
from tests.integration.differential.engine_run import STRICT, execute, wait
from tests.integration.differential.sql_scenarios import DUPLICATE, QUANTITIES, TAKE
from tests.integration.differential.sqlalchemy_scenarios import ASYNC, Item, refuse, state, take

SCENARIOS = Scenarios(STRICT)
body, program = SCENARIOS.body, SCENARIOS.program
SETTING = {"join_transaction_mode": "create_savepoint"}
ABORTS = differs(Difference.ROLLBACK, outcomes=[ABORTED], stored="")
ADD_PIN = "INSERT INTO item (name) VALUES ('pin')"


def save(session, name):
    session.add(item := Item(name=name))
    try:
        session.commit()
    except IntegrityError:
        session.rollback()
    return state(item)


@body()
def duplicates_between_commits(run, _):
    session = run.session(**SETTING)
    return [save(session, name) for name in ("nut", "pin", "pin", "rod")]


@body(**ABORTS)
def duplicate_without_the_setting(run, session):
    save(session, "pin")
    save(session, "nut")


@body(raises=True, **differs(Difference.COMMIT, stored=""))
def exception_follows_commit(run, _):
    save(run.session(**SETTING), "pin")
    refuse()


@program()
def duplicate_in_session_that_read_before_the_call(run):
    session = run.session(**SETTING)
    session.get_one(Item, 1)
    run.call(lambda db: [save(db, name) for name in ("nut", "pin")], session)
    run.call(lambda db: [save(db, name) for name in ("pin", "rod")], session)


@body()
def duplicate_is_caught_without_rollback(run, _):
    session = run.session(**SETTING)
    save(session, "pin")
    session.add(Item(name="nut"))
    with suppress(IntegrityError):
        session.commit()


@body()
def duplicate_leaves_a_block(run, outer):
    with run.catching(), Session(run.engine, **SETTING) as session, session.begin():
        session.add(Item(name="nut"))
    with run.catching(), Session(run.engine, **SETTING) as session:
        execute(session, DUPLICATE)
    take(outer)


@body()
def failed_query(run, _):
    session = run.session(**SETTING)
    with suppress(DBAPIError):
        execute(session, "SELECT * FROM missing")
    session.rollback()
    return save(session, "pin")


@body()
def rollback_and_close_discard_sent_writes(run, _):
    session = run.session(**SETTING)
    for end in (session.commit, session.rollback, session.close):
        take(session)
        session.begin_nested()
        execute(session, TAKE)
        end()
    return session.get_one(Item, 1).quantity


@body()
def rollback_covers_a_released_savepoint(run, _):
    session = run.session(**SETTING)
    with session.begin_nested():
        take(session)
    session.rollback()
    return save(session, "pin")


@body()
def other_session_writes_first_and_reads_later(run, other):
    session = run.session(**SETTING)
    session.get_one(Item, 2)
    execute(other, ADD_PIN)
    execute(session, TAKE)
    other.get_one(Item, 2)
    session.rollback()


@body()
def session_inside_savepoint_of_another(run, _):
    outer = run.session(**SETTING)
    with outer.begin_nested():
        execute(outer, TAKE)
        states = [save(run.session(**SETTING), name) for name in ("pin", "pin")]
    outer.commit()
    return states


@body(**ABORTS)
def other_session_writes_meanwhile(run, _):
    session = run.session(**SETTING)
    execute(session, TAKE)
    save(run.session(**SETTING), "pin")
    session.rollback()


@body(**ABORTS)
def other_session_locks_meanwhile(run, other):
    session = run.session(**SETTING)
    execute(session, TAKE)
    other.get_one(Item, 2, with_for_update=True)
    session.rollback()


@body(**ABORTS)
def raw_cursor_writes_meanwhile(run, other):
    session = run.session(**SETTING)
    cursor = other.connection().connection.cursor()
    execute(session, TAKE)
    cursor.execute(ADD_PIN)
    cursor.close()
    session.rollback()


@body(only=("psycopg", "psycopg_async", "pymysql", "aiomysql"), **ABORTS)
def participants_connection_writes_meanwhile(run, other):
    session = run.session(**SETTING)
    execute(session, TAKE)
    execute(other if run.is_plain else wait(run.participants[0].connection()), ADD_PIN)
    session.rollback()


@body()
def session_with_isolation_level(run, _):
    session = run.session(**SETTING)
    session.connection(execution_options={"isolation_level": "SERIALIZABLE"})
    return [save(session, name) for name in ("nut", "pin")]


@body(only=POSTGRESQL)
def settings_precede_the_first_query(run, _):
    session = run.session(**SETTING)
    execute(session, "SET LOCAL lock_timeout = '50s'")
    execute(session, "SET TRANSACTION ISOLATION LEVEL SERIALIZABLE")
    execute(session, QUANTITIES)
    return execute(session, "SHOW transaction_isolation"), save(session, "nut")


@body(only=POSTGRESQL)
def snapshot_is_exported(run, _):
    session = run.session(**SETTING)
    execute(session, QUANTITIES)
    return len(execute(session, "SELECT pg_export_snapshot()"))


@body()
def commit_during_stream_of_another_session(run, other):
    session = run.session(**SETTING)
    execute(session, TAKE)
    names = other.scalars(select(Item.name).execution_options(yield_per=1))
    session.commit()
    return sorted(names)


@program(only=ASYNC)
def concurrent_tasks_and_then_a_duplicate(run):
    async def add(name):
        async with AsyncSession(run.given, **SETTING) as session:
            session.add(Item(name=name, quantity=(await session.get_one(Item, 1)).quantity))
            try:
                await session.commit()
            except IntegrityError:
                await session.rollback()

    async def work(_):
        await asyncio.gather(*map(add, ("pin", "rod", "cap")))
        await add("pin")

    run.call(work)
