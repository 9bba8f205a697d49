"""Scenarios from SQLAlchemy's chapters on sessions, transactions, connections and events."""

from __future__ import annotations

import asyncio
import gc
from contextlib import nullcontext

from sqlalchemy import ForeignKey, MetaData, String, cast, func, insert, inspect, select, update
from sqlalchemy.dialects.postgresql import JSONB
from sqlalchemy.ext.asyncio import AsyncSession, async_sessionmaker
from sqlalchemy.ext.horizontal_shard import ShardedSession
from sqlalchemy.orm import (
    DeclarativeBase,
    Mapped,
    Session,
    mapped_column,
    relationship,
    scoped_session,
    selectinload,
    sessionmaker,
    with_loader_criteria,
)

from tests.integration.differential.comparison import (
    ABORTED,
    POSTGRESQL,
    REJECTED,
    Difference,
    Refused,
    Scenarios,
    differs,
)
from tests.integration.differential.engine_run import (
    ENGINE_SESSIONS,
    ENLIST,
    OWN_SESSIONS,
    SESSIONS,
    STRICT,
    URL_ENLIST,
    execute,
)
from tests.integration.differential.sql_scenarios import DUPLICATE, QUANTITIES, TAKE

SCENARIOS = Scenarios(*SESSIONS)
body, program = SCENARIOS.body, SCENARIOS.program
ASYNC = ("psycopg_async", "asyncpg", "aiomysql", "asyncmy")


class Base(DeclarativeBase):
    pass


class Item(Base):
    __tablename__ = "item"
    id: Mapped[int] = mapped_column(primary_key=True)
    name: Mapped[str]
    quantity: Mapped[int] = mapped_column(server_default="7")
    parts: Mapped[list[Part]] = relationship(cascade="all, delete-orphan")


class Part(Base):
    __tablename__ = "part"
    name: Mapped[str] = mapped_column(primary_key=True)
    item_id: Mapped[int] = mapped_column(ForeignKey("item.id"))


class VersionedItem(Base):
    __table__ = Item.__table__
    __mapper_args__ = {"version_id_col": __table__.c.quantity}  # noqa: RUF012


TENANT_ITEM = Item.__table__.to_metadata(MetaData(), schema="tenant")


def state(instance):
    names = ("transient", "pending", "persistent", "deleted", "detached")
    return next(name for name in names if getattr(inspect(instance), name))


def refuse(*_):
    raise Refused("no")


def take(session):
    session.get_one(Item, 1).quantity -= 1


def take_and_refuse(session):
    take(session)
    session.flush()
    refuse()


# Session basics.


@body()
def unit_of_work(run, session):
    session.add(pin := Item(name="pin", parts=[Part(name="head")]))
    session.delete(session.get_one(Item, 2))
    session.merge(Item(id=1, name="bolt", quantity=4))
    return state(pin), pin.quantity, session.scalar(select(func.count(Item.id)))


@body()
def pending_object_without_statement(run, session):
    session.add(Item(name="pin"))


@body()
def bulk_statements(run, session):
    bolt = session.get_one(Item, 1)
    session.execute(insert(Item), [{"name": "pin"}, {"name": "rod"}])
    result = session.execute(update(Item).where(Item.quantity > 7).values(quantity=1))
    return result.rowcount, bolt.quantity


@body()
def streamed_results(run, session):
    names = [item.name for item in session.scalars(select(Item).execution_options(yield_per=1))]
    take(session)
    return sorted(names)


@body()
def expire_refresh_and_reflection(run, session):
    bolt = session.get_one(Item, 1, with_for_update=True)
    execute(session.connection(), TAKE)
    stale = bolt.quantity
    session.refresh(bolt)
    return stale, bolt.quantity, inspect(session.connection()).has_table("part")


@body()
def lazy_and_eager_loads(run, session):
    pin = Item(name="pin", parts=[Part(name=name) for name in ("head", "shaft", "tip")])
    session.add(pin)
    session.flush()
    key = pin.id
    session.expire_all()
    run.note(session.get(Item, key) is pin, sorted(part.name for part in pin.parts))
    session.delete(session.get_one(Part, "tip"))
    run.note(session.scalar(select(func.count()).select_from(Part)))
    eager = select(Item).filter_by(id=key).options(selectinload(Item.parts))
    return len(session.scalars(eager.execution_options(populate_existing=True)).one().parts)


@body()
def missing_table_is_looked_up(run, session):
    take(session)
    return inspect(session.connection()).has_table("missing")


@body(raises=True)
def final_flush_fails(run, session):
    take(session)
    session.add(Item(name="nut"))


@body(raises=True)
def stale_version(run, session):
    bolt = session.get_one(VersionedItem, 1)
    execute(session, TAKE)
    bolt.name = "screw"


@program(*OWN_SESSIONS, raises=True)
def object_states_after_commit_and_rollback(run):
    session, pin, rod = run.session(), Item(name="pin"), Item(name="rod")
    run.call(lambda db: db.add(pin), session)
    run.note(state(pin), pin.quantity)

    def change(db):
        db.add(rod)
        db.delete(pin)
        take_and_refuse(db)

    run.call(change, session)
    run.note(state(pin), state(rod), session.get_one(Item, 1).quantity)


@program(*OWN_SESSIONS)
def session_is_ordinary_afterwards(run):
    run.call(take, session := run.session())
    run.note(session.in_transaction())
    for end in (session.rollback, session.commit):
        take(session)
        session.flush()
        end()
        run.note("ended")


@program(*OWN_SESSIONS, URL_ENLIST, raises=True)
def session_is_ordinary_after_a_rollback(run):
    session = run.session()
    pin = Item(name="pin")
    for name in ("after_commit", "after_rollback"):
        run.listen(session, name)
    run.call(lambda db: (db.add(pin), take_and_refuse(db)), session)
    run.note(pin in session)
    take(session)
    session.commit()


@program(*OWN_SESSIONS)
def session_options(run):
    session = run.session(autoflush=False, expire_on_commit=False)
    pin = Item(name="pin", quantity=1)
    run.call(lambda db: (db.add(pin), execute(db, QUANTITIES)), session)
    run.main.query("UPDATE item SET quantity = 2 WHERE name = 'pin'")
    run.note(execute(session, QUANTITIES), pin.quantity)


@program(*OWN_SESSIONS)
def commit_expires_objects(run):
    bolt = (session := run.session()).get_one(Item, 1)
    run.call(take, session)
    run.main.query("UPDATE item SET quantity = 2 WHERE name = 'bolt'")
    run.note(session.get_one(Item, 1).quantity, bolt.quantity)


@program(*OWN_SESSIONS)
def object_loaded_before_the_call(run):
    bolt = (session := run.session()).get_one(Item, 1)
    run.call(lambda _: setattr(bolt, "quantity", 3), session)


@program(*OWN_SESSIONS)
def collection_loaded_before_the_call(run):
    parts = (bolt := (session := run.session()).get_one(Item, 1)).parts
    run.call(lambda _: parts.append(Part(name="head")), session)
    run.note(len(bolt.parts))


@program(*OWN_SESSIONS, raises=True)
def session_has_read_before_each_call(run):
    session = run.session()
    for function in (take_and_refuse, take, take):
        run.note(execute(session, QUANTITIES))
        run.call(function, session)


@program(*OWN_SESSIONS)
def change_pending_before_the_call(run):
    take(session := run.session())
    run.call(lambda db: db.add(Item(name="pin")), session)


@program(*OWN_SESSIONS, **differs(Difference.OUTER_BLOCK, outcomes=[REJECTED], stored=""))
def session_has_written_before_the_call(run):
    execute(session := run.session(), TAKE)
    run.call(take, session)


@program(*OWN_SESSIONS, only=POSTGRESQL)
def local_setting_before_the_call(run):
    execute(session := run.session(), "SET LOCAL work_mem = '77kB'")
    run.call(lambda db: (take(db), execute(db, "SHOW work_mem")), session)


# Savepoints, commits and begin() blocks.


@body()
def savepoints_skip_duplicates(run, session):
    for name in ("nut", "pin", "bolt", "rod"):
        with run.catching(), session.begin_nested():
            session.add(Item(name=name))


@body()
def savepoint_rollback_restores_objects(run, session):
    take(session)
    with session.begin_nested():
        inner = session.begin_nested()
        session.add(pin := Item(name="pin"))
        take(session)
        session.flush()
        inner.rollback()
    return state(pin), session.get_one(Item, 1).quantity, session.in_nested_transaction()


@body()
def savepoint_left_open(run, session):
    session.begin_nested()
    take(session)


@program(*OWN_SESSIONS)
def savepoints_left_open_before_a_retry(run):
    def work(db):
        db.add(Item(name="pin"))
        for _ in range(2):
            db.begin_nested()
            take(db)

    session = run.session()
    run.call_with_retry(work, session)
    run.note(session.in_transaction(), execute(session, QUANTITIES))


@body(*OWN_SESSIONS)
def commit_as_you_go(run, session):
    session.add(pin := Item(name="pin"))
    session.commit()
    session.refresh(pin)
    take(session)
    session.commit()
    return pin.quantity


@body(*OWN_SESSIONS, raises=True, **differs(Difference.COMMIT, events=["committed"], stored=""))
def commit_then_exception(run, session):
    take(session)
    session.commit()
    run.note("committed")
    refuse()


@body(*OWN_SESSIONS, **differs(Difference.ROLLBACK, outcomes=[ABORTED]))
def rollback_then_return(run, session):
    take(session)
    session.flush()
    session.rollback()


@body(*OWN_SESSIONS, raises=True)
def rollback_and_reraise(run, session):
    try:
        session.add(Item(name="nut"))
        session.commit()
    except Exception:
        session.rollback()
        raise


@body(*OWN_SESSIONS)
def begin_blocks(run, session):
    for _ in range(2):
        with session.begin():
            take(session)


@body(*OWN_SESSIONS, raises=True)
def begin_block_raises(run, session):
    with session.begin():
        take_and_refuse(session)


@program(*OWN_SESSIONS)
def connection_begin_blocks(run):
    def work(connection):
        with connection.begin(), run.catching(), connection.begin_nested():
            execute(connection, DUPLICATE)
        with connection.begin():
            execute(connection, TAKE)
        execute(connection, TAKE)
        connection.commit()

    run.call(work, run.connect())


@program(*OWN_SESSIONS)
def library_begins_unless_in_transaction(run):
    def to_sql(connection):  # as pandas does
        with nullcontext() if connection.in_transaction() else connection.begin():
            execute(connection, TAKE)

    run.call(lambda db: (to_sql(db), execute(db, TAKE), to_sql(db)), run.connect())


@program(*OWN_SESSIONS, raises=True)
def connection_has_read_before_each_call(run):
    connection = run.connect()
    for statement in (DUPLICATE, TAKE):
        run.note(execute(connection, QUANTITIES))
        run.call(lambda db, last=statement: (execute(db, TAKE), execute(db, last)), connection)


@program(*OWN_SESSIONS)
def session_bound_to_connection(run):
    def work(connection):
        execute(connection, TAKE)
        with Session(connection, join_transaction_mode="create_savepoint") as session:
            take(session)
            session.commit()
            session.add(Item(name="pin"))
            session.flush()
            session.rollback()

    run.call(work, run.connect())


# Sessions and connections that the function opens.


@body(STRICT)
def sessionmaker_begin_blocks(run, _):
    for _ in range(2):
        with sessionmaker(run.engine).begin() as session:
            take(session)


@body(STRICT)
def sessions_and_connections_in_turn(run, _):
    with run.engine.begin() as connection:
        execute(connection, TAKE)
    with Session(run.engine) as session:
        take(session)
        session.commit()
    with run.engine.connect() as connection:
        execute(connection, TAKE)
        connection.commit()
        return execute(connection, QUANTITIES)


@body(STRICT)
def reading_session_closes_without_commit(run, outer):
    with Session(run.engine) as session:
        quantity = session.get_one(Item, 2).quantity
    outer.get_one(Item, 1).quantity = quantity
    outer.flush()
    with run.engine.connect() as connection:
        return execute(connection, "SELECT quantity FROM item WHERE id = 2")


@body(STRICT)
def overlapping_sessions(run, outer):
    take(outer)
    outer.flush()
    with Session(run.engine) as inner, inner.begin():
        inner.add(Item(name="pin"))
    take(outer)


@body(STRICT, **differs(Difference.SHARED_CONNECTION, outcomes=["9"]))
def second_session_reads_uncommitted_write(run, outer):
    execute(outer, TAKE)
    with Session(run.engine) as inner:
        return inner.get_one(Item, 1).quantity


@body(STRICT)
def reading_session_rolls_back(run, outer):
    execute(outer, TAKE)
    with Session(run.engine) as inner:
        inner.get_one(Item, 2)
        inner.rollback()


@body(STRICT)
def sessions_with_savepoints_in_turn(run, _):
    for name in ("nut", "bolt"):
        with sessionmaker(run.engine).begin() as session, run.catching(), session.begin_nested():
            session.add(Item(name=name))
    with sessionmaker(run.engine).begin() as session, session.begin_nested():
        take(session)


@body(STRICT)
def object_outlives_its_session(run, _):
    with Session(run.engine, expire_on_commit=False) as session, session.begin():
        session.add(pin := Item(name="pin", quantity=1))
    with Session(run.engine) as session, session.begin():
        session.add(pin)
        pin.quantity += 1
    return state(pin)


@body(STRICT, **differs(Difference.CLOSE, outcomes=[ABORTED]))
def writing_session_closes_without_commit(run, _):
    with Session(run.engine) as session:
        execute(session, TAKE)


@body(STRICT)
def caught_exception_leaves_half_of_the_work(run, outer):
    with run.catching(), Session(run.engine) as session:
        take(session)
        refuse()
    outer.add(Item(name="pin"))


@body(STRICT, **differs(Difference.CLOSE, outcomes=[ABORTED]))
def writing_connection_closes_without_commit(run, _):
    with run.engine.connect() as connection:
        execute(connection, f"/* a comment */ {TAKE}")


@body(STRICT, only=POSTGRESQL)
def session_with_settings_closes_without_commit(run, _):
    with Session(run.engine) as session:
        execute(session, "SET LOCAL app.tenant = 'acme'")
        return execute(session, "WITH one AS (SELECT id FROM item FOR UPDATE) SELECT 1 FROM one")


@body(ENLIST, **differs(Difference.CLOSE, stored="bolt=9"))
def enlisted_session_closes_without_commit(run, session):
    with session:
        take(session)


@body(
    STRICT,
    **differs(Difference.SHARED_CONNECTION, outcomes=["raised TransactionError"], stored=""),
)
def autocommit_connection(run, _):
    with run.engine.execution_options(isolation_level="AUTOCOMMIT").connect() as connection:
        execute(connection, TAKE)


@body(STRICT, raises=True, **differs(Difference.COMMIT, stored=""))
def engine_begin_then_exception(run, _):
    with run.engine.begin() as connection:
        execute(connection, TAKE)
    refuse()


@body(STRICT)
def scoped_session_is_removed(run, _):
    registry = scoped_session(sessionmaker(run.engine))
    take(registry())
    registry.commit()
    registry.remove()


@body(STRICT)
def binds_and_engine_copy(run, _):
    engine = run.engine.execution_options(schema_translate_map={"tenant": None})
    with Session(binds={Item: engine}) as session, session.begin():
        take(session)
    with engine.begin() as connection:
        connection.execute(insert(TENANT_ITEM), {"name": "pin"})


@body(STRICT)
def commit_shows_a_write_in_sql(run, session):
    bolt = session.get_one(Item, 1)
    execute(session, TAKE)
    session.commit()
    run.seen.events.append(f"in transaction: {session.in_transaction()}")
    bolt.quantity -= 2


@body(STRICT)
def rollback_after_commit(run, session):
    take(session)
    session.commit()
    session.rollback()
    with run.engine.connect() as connection:
        execute(connection, TAKE)
        connection.commit()
        execute(connection, QUANTITIES)
        connection.rollback()
        return connection.in_transaction()


@body(STRICT, **differs(Difference.ROLLBACK, outcomes=[ABORTED]))
def rollback_of_a_raw_cursors_write(run, session):
    session.connection().connection.cursor().execute(TAKE)
    execute(session, QUANTITIES)
    session.rollback()


@body(STRICT)
def each_block_has_its_events(run, _):
    seen = []
    with Session(run.engine) as session:
        run.listen(session, "after_begin", lambda *_: seen.append("begin"))
        run.listen(session, "before_commit", lambda db: seen.extend(each.name for each in db.new))
        for name in ("pin", "rod"):
            with session.begin():
                session.add(Item(name=name))
    return seen


@body(STRICT, **differs(Difference.NO_COMMIT, outcomes=[ABORTED]))
def open_session_is_not_committed(run, _):
    take(run.session())


@body(STRICT, **differs(Difference.DROPPED_SESSION, outcomes=["'persistent'"]))
def dropped_session_releases_its_objects(run, _):
    session = Session(run.engine)
    bolt = session.get_one(Item, 1)
    session.commit()
    del session
    gc.collect()
    return state(bolt)


@body(STRICT)
def invalid_calls_are_caught(run, _):
    with Session(run.engine, autobegin=False) as session:
        with session.begin():
            bolt = session.get_one(Item, 1)
            with run.catching():
                session.begin()
        with run.catching():
            execute(session, QUANTITIES)
    with run.catching():
        assert bolt.quantity == 10


@body(STRICT, **differs(Difference.UNSUPPORTED, outcomes=[REJECTED]))
def twophase_session(run, _):
    with Session(run.engine, twophase=True) as session:
        session.begin()


@body(*OWN_SESSIONS, **differs(Difference.UNSUPPORTED, outcomes=["raised TransactionError"]))
def session_is_invalidated(run, session):
    execute(session, QUANTITIES)
    session.invalidate()


@body(STRICT, only=POSTGRESQL, **differs(Difference.AFTER_COMMIT, outcomes=["True"]))
def local_setting_after_commit(run, session):
    execute(session, "SET LOCAL work_mem = '77kB'")
    session.commit()
    return execute(session, "SHOW work_mem") == [("77kB",)]


@body(STRICT, **differs(Difference.SHARED_CONNECTION, outcomes=[ABORTED], stored=""))
def savepoint_around_another_session_rolls_back(run, outer):
    with outer.connection().begin_nested() as savepoint:
        with sessionmaker(run.engine).begin() as inner:
            take(inner)
        savepoint.rollback()


@body(STRICT)
def savepoint_after_another_session_rolls_back(run, outer):
    with outer.connection().begin_nested():
        with sessionmaker(run.engine).begin() as inner:
            take(inner)
        outer.connection().begin_nested().rollback()


def open_sharded(run):
    session = ShardedSession(
        shards=dict.fromkeys("bp", run.engine),
        shard_chooser=lambda _, item, **__: item.name[0],
        identity_chooser=lambda *_, **__: ["b"],
        execute_chooser=lambda _: ["b"],
    )
    return run.cleanup.enter_context(session)


@body(STRICT)
def sharded_session_computes_a_column(run, _):
    with open_sharded(run) as session, session.begin():
        bolt = session.get_one(Item, 1)
        bolt.quantity = Item.quantity * 2


@program(STRICT, raises=True)
def sharded_session_forgets_an_aborted_object(run):
    session = open_sharded(run)
    run.call(lambda _: (session.add(Item(name="pin")), refuse()))
    if run.is_plain:
        session.rollback()
    session.commit()


@body(STRICT, raises=True, **differs(Difference.COMMIT, events=[], stored=""))
def routing_session_commits_before_exception(run, _):
    class WritesToPrimary(Session):
        def get_bind(self, *_, **__):
            return run.engine if self._flushing else None

    with WritesToPrimary() as session:
        run.listen(session, "after_commit")
        session.add(Item(id=3, name="pin", quantity=1))
        session.commit()
    refuse()


# Events and execution options.

SESSION_EVENTS = (
    *("before_flush", "after_flush", "after_flush_postexec", "pending_to_persistent"),
    *("before_commit", "after_commit", "after_rollback", "persistent_to_transient"),
)


@program(raises=True)
def session_events(run):
    def work(session, last):
        for name in SESSION_EVENTS:
            run.listen(session, name)
        session.add(Item(name=last.__name__))
        last(session)

    run.call(lambda session: work(session, take_and_refuse))
    run.call(lambda session: work(session, take))


@program(*OWN_SESSIONS)
def after_begin_listener_runs_sql(run):
    session = run.session()
    run.listen(session, "after_begin", lambda _, __, db: run.note(execute(db, TAKE)))
    run.call(lambda db: db.add(Item(name="pin")), session)


@body(STRICT, only=POSTGRESQL)
def after_begin_listener_sets_each_tenant(run, session):
    def set_tenant(db, _, connection):
        execute(connection, f"SET LOCAL app.tenant = '{db.info['tenant']}'")

    run.listen(session, "after_begin", set_tenant)
    for quantity, tenant in enumerate(("north", "south")):
        session.info["tenant"] = tenant
        session.add(Item(name=func.current_setting("app.tenant"), quantity=quantity))
        session.commit()


@body(STRICT)
def before_commit_listener_audits_changes(run, session):
    def audit(db):
        for item in db.dirty:
            (previous,) = inspect(item).attrs.quantity.history.deleted
            db.add(Part(name=f"was {previous}", item_id=item.id))

    run.listen(session, "before_commit", audit)
    for _ in range(2):
        take(session)
        session.commit()


@body()
def before_commit_listener_writes(run, session):
    run.listen(session, "before_commit", lambda db: db.add(Item(name="pin")))
    take(session)


@body(raises=True)
def before_commit_listener_vetoes(run, session):
    run.listen(session, "before_commit", refuse)
    execute(session, TAKE)


@body(*OWN_SESSIONS)
def after_commit_listener_with_explicit_commit(run, session):
    run.listen(session, "after_commit", lambda _: run.seen.events or run.note("after_commit"))
    take(session)
    session.commit()


@body(raises=True, **differs(Difference.FAILED_CALLBACK, outcomes=["None"]))
def after_commit_listener_fails(run, session):
    run.listen(session, "after_commit", refuse)
    take(session)


@body(STRICT)
def after_commit_listener_of_closed_session(run, _):
    factory = sessionmaker(run.engine)
    run.listen(factory, "after_commit")
    with factory.begin() as session:
        take(session)


@body()
def mapper_and_execute_events(run, session):
    def hide_nuts(execution):
        criteria = with_loader_criteria(Item, Item.name != "nut")
        execution.statement = execution.statement.options(criteria)

    run.listen(session, "do_orm_execute", hide_nuts)
    run.listen(Item, "after_update", lambda _, db, __: db.execute(insert(Item), {"name": "pin"}))
    take(session)
    return session.scalars(select(Item.name).order_by(Item.name)).all()


@program(*ENGINE_SESSIONS, raises=True)
def statement_events(run):
    run.engine.connect().close()  # the dialect's first queries
    run.listen(run.engine, "before_cursor_execute", lambda _, __, sql, *rest: run.note(sql))
    run.listen(run.engine, "handle_error", lambda c: run.note(type(c.original_exception).__name__))
    run.call(lambda db: execute(db, DUPLICATE))
    run.call(take)


@program(
    *ENGINE_SESSIONS,
    when=lambda run: run.setup.way != STRICT,
    **differs(Difference.COMMIT_EVENT, events=["commit [bolt=9]"]),
)
def commit_event(run):
    run.listen(run.engine, "commit")
    run.call(take)


@body(STRICT, raises=True, **differs(Difference.COMMIT_EVENT, stored=""))
def commit_event_before_exception(run, session):
    run.listen(run.engine, "commit")
    take(session)
    session.commit()
    refuse()


@program(*ENGINE_SESSIONS, raises=True)
def transaction_events(run):
    for name in ("begin", "rollback", "savepoint", "release_savepoint"):
        run.listen(run.engine, name)

    def work(session):
        with session.begin_nested():
            take(session)

    run.call(take_and_refuse)
    run.call(work)


@program(*ENGINE_SESSIONS, raises=True)
def pool_events(run):
    for name in ("checkout", "checkin", "invalidate", "detach", "engine_connect"):
        run.listen(run.engine, name)
    run.call(take_and_refuse)
    run.call(take)


@program(*ENGINE_SESSIONS)
def begin_listener_runs_sql(run):
    run.listen(run.engine, "begin", lambda connection: execute(connection, TAKE))
    run.call(lambda db: execute(db, QUANTITIES))


@program(*ENGINE_SESSIONS, raises=True)
def handle_error_listener_replaces_exception(run):
    run.listen(run.engine, "handle_error", refuse)
    run.call(lambda db: (execute(db, TAKE), execute(db, DUPLICATE)))


def set_characteristics(session, **options):
    """Apply execution options, and return the characteristics that the server then reports."""
    session.connection(execution_options=options)
    names = ("isolation", "read_only", "deferrable")
    return [execute(session, f"SHOW transaction_{name}") for name in names]


@body(only=POSTGRESQL)
def serializable_deferrable_session(run, session):
    options = {"isolation_level": "SERIALIZABLE", "postgresql_deferrable": True}
    run.note(set_characteristics(session, **options))
    take(session)


@body(only=POSTGRESQL)
def read_only_session(run, session):
    return set_characteristics(session, isolation_level="REPEATABLE READ", postgresql_readonly=True)


@program(*OWN_SESSIONS, URL_ENLIST, only=POSTGRESQL)
def characteristics_end_with_the_transaction(run):
    session = run.session()
    run.call(lambda db: read_only_session(run, db), session)
    run.note(set_characteristics(session))


@body(
    *ENGINE_SESSIONS,
    only=POSTGRESQL,
    engine={
        "json_serializer": lambda _: '{"serialized": true}',
        "json_deserializer": lambda value: ("deserialized", value),
        "execution_options": {"from": "the engine"},
    },
)
def json_functions_and_custom_option(run, session):
    document = cast({"pages": 1}, JSONB)
    session.add(Item(name=cast(document, String)))
    return session.scalar(select(document)), session.connection().get_execution_options()["from"]


@body(*ENGINE_SESSIONS, engine={"execution_options": {"schema_translate_map": {"tenant": None}}})
def schema_translate_map(run, session):
    session.execute(insert(TENANT_ITEM), {"name": "pin"})


@program(*OWN_SESSIONS)
def connection_options_apply_to_a_retry(run):
    def work(db):
        db.execute(insert(TENANT_ITEM), {"name": "pin"})
        db.commit()

    session = run.session()
    session.connection(execution_options={"schema_translate_map": {"tenant": None}})
    run.call_with_retry(work, session)


@program(*OWN_SESSIONS)
def retry_starts_from_the_stored_values(run):
    def work(db):
        bolt.quantity -= 1
        db.commit()

    session = run.session()
    bolt = session.get_one(Item, 1)
    run.call_with_retry(work, session)


# Asynchronous code without run_sync.


@program(only=ASYNC)
def async_session(run):
    async def work(session):
        bolt = await session.get_one(Item, 1, options=[selectinload(Item.parts)])
        async with session.begin_nested():
            bolt.parts.append(Part(name="head"))
        return sorted([name async for name in await session.stream_scalars(select(Item.name))])

    run.call(work)


@program(only=ASYNC)
def async_savepoints(run):
    async def work(session):
        session.add(Item(name="pin"))
        for name in ("pin", "rod"):
            with run.catching():
                async with session.begin_nested():
                    session.add(Item(name=name))
        savepoint = await session.begin_nested()
        session.add(Item(name="cap"))
        await savepoint.rollback()
        await session.begin_nested()  # left open: the commit releases it
        session.add(Item(name="peg"))

    run.call(work)


@program(*OWN_SESSIONS, only=ASYNC)
def async_begin_block(run):
    async def work(session):
        async with session.begin():
            session.add(Item(name="pin"))

    run.call(work)


@program(STRICT, only=ASYNC)
def session_per_task(run):
    async def add(name):
        async with async_sessionmaker(run.given).begin() as session:
            session.add(Item(name=name, quantity=(await session.get_one(Item, 1)).quantity))

    async def work(_):
        await asyncio.gather(*map(add, ("pin", "rod", "cap")))
        async with AsyncSession(run.given) as session:
            return await session.scalar(select(func.count(Item.id)))

    run.call(work)
