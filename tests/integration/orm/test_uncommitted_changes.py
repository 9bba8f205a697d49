"""Under `auto_enlist`, a function cannot return with changes that its session has not committed."""

from __future__ import annotations

from contextlib import suppress
from functools import partial

import pytest
from sqlalchemy import String, event, inspect
from sqlalchemy.exc import PendingRollbackError
from sqlalchemy.orm import DeclarativeBase, Mapped, mapped_column, relationship

from syncpoint import SagaCompensated, Sagas, TransactionAborted, TransactionError
from syncpoint.coordinator.transaction.context import current
from tests.integration.orm.notes_app import App, Note, count, on

each_database = on("psycopg", "asyncpg", "pymysql")
FIXES = r"uncommitted changes to Note: .*commit\(\).*rollback\(\).*expunge\(\)"
CHANGES = {
    "add": lambda session, _: session.add(Note(id=3)),
    "update": lambda _, note: setattr(note, "body", "changed"),
    "delete": lambda session, note: session.delete(note),
}
DISCARDS = {
    "rollback": lambda session: session.rollback(),
    "close": lambda session: session.close(),
    "expunge": lambda session: [session.expunge(each) for each in list(session)],
}


class Base(DeclarativeBase):
    pass


class Thread(Base):
    __tablename__ = "note"
    id: Mapped[int] = mapped_column(primary_key=True)
    body: Mapped[str] = mapped_column(String(20))
    replies: Mapped[list[Thread]] = relationship(
        primaryjoin="Thread.id < remote(foreign(Thread.id))",
        cascade="refresh-expire",
        viewonly=True,
    )


@pytest.fixture
async def session(app):
    app.query("INSERT INTO note VALUES (1, 'first')")
    session = app.sessions()
    yield session
    await app.outside(session.close)


def read(app):
    return [tuple(row) for row in app.query("SELECT id, body FROM note ORDER BY id")]


@each_database
@pytest.mark.parametrize("change", CHANGES)
async def test_unflushed_change_aborts_unless_it_is_discarded(app, session, change):
    def work(end):
        app.add(2)
        CHANGES[change](session, session.get(Note, 1))
        end(session)

    with pytest.raises(TransactionAborted, match=FIXES) as raised:
        await app.run(partial(work, lambda _: None))
    assert not raised.value.retryable
    assert read(app) == [(1, "first")]
    for discard in DISCARDS.values():
        await app.run(partial(work, discard))
        assert read(app) == [(1, "first"), (2, "")]
        app.query("DELETE FROM note WHERE id = 2")


@each_database
async def test_attribute_that_keeps_its_value_is_no_change(app, session):
    flushes = []
    event.listen(session, "before_flush", lambda *_: flushes.append(None))

    def work():
        app.add(2)
        note = session.get(Note, 1)
        note.body = "first"
        return note

    assert (await app.run(work)).body == "first"
    assert (app.stored, flushes) == ([1, 2], [])


@on("asyncpg", among=["asyncpg", "psycopg"])
async def test_attribute_that_keeps_its_value_leaves_related_objects_loaded(app, session):
    app.query("INSERT INTO note VALUES (2, 'reply')")
    session.expire_on_commit = False

    def work():
        thread = session.get(Thread, 1)
        (reply,) = thread.replies
        thread.body = "first"
        return thread, reply

    _, reply = await app.run(work)
    assert inspect(reply).dict.get("body") == "reply"


@each_database
@pytest.mark.parametrize("use", ["before", "after", "never"])
async def test_change_by_a_before_commit_callback_aborts(app, session, use):
    def work():
        app.add(2)
        if use == "before":
            count(session)
        current().before_commit(partial(session.add, Note(id=3)))
        if use == "after":
            count(session)

    with pytest.raises(TransactionAborted, match=r"uncommitted changes|after its last flush"):
        await app.run(work)
    assert app.stored == [1]


@each_database
@pytest.mark.parametrize("commits", [False, True])
async def test_changes_that_a_caught_rejection_has_discarded_cannot_commit(app, session, commits):
    def work():
        app.add(2)
        count(session)
        session.add(Note(id=3))
        with suppress(TransactionError):  # the session belongs to the outer transaction
            app.call(session.flush, propagation="not_supported")
        if commits:
            session.commit()

    with pytest.raises((TransactionAborted, PendingRollbackError)):
        await app.run(work)
    assert app.stored == [1]


@on("psycopg", among=["psycopg"])
async def test_step_with_an_unflushed_change_does_not_complete(server, driver, second_database):
    app = App(server, driver, second_database)
    sagas = Sagas(app.coordinator, service="notes")

    @sagas.step(transactional=True, pivot=True, exhausted="compensate")
    def charge() -> None:
        app.add(1)
        app.sessions().add(Note(id=2))

    @sagas.saga
    async def order() -> None:
        await charge()

    async with app.coordinator:
        with pytest.raises(SagaCompensated, match="uncommitted changes to Note"):
            await order()
    app.engine.dispose()
    assert app.stored == []
