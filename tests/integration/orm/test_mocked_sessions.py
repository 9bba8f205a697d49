"""Under `auto_enlist`, an application can still mock and override a session's methods."""

from __future__ import annotations

from contextlib import nullcontext
from unittest.mock import MagicMock, patch

import pytest
from sqlalchemy import Connection, Engine, create_engine, event, text
from sqlalchemy.orm import Session

from tests.integration.orm.notes_app import Note, on

pytestmark = on("psycopg2")


@pytest.mark.parametrize("has_connected", [False, True])
async def test_wrapper_of_commit_runs_once_and_commits(app, has_connected):
    def request():
        with app.sessions() as session:
            session.add(Note(id=1))
            if has_connected:
                session.flush()
            with patch.object(session, "commit", wraps=session.commit) as commit:
                session.commit()
            commit.assert_called_once_with()

    await app.outside(request)
    assert app.stored == [1]


@pytest.mark.parametrize("has_connected", [False, True])
@pytest.mark.parametrize("fails", [False, True])
async def test_wrapper_of_commit_runs_once_in_a_transaction(app, has_connected, fails):
    def work(session):
        session.add(Note(id=1))
        session.commit()
        if fails:
            raise LookupError

    def request():
        with app.sessions() as session:
            session.begin()
            if has_connected:
                session.connection()
            session.rollback()
            with patch.object(session, "commit", wraps=session.commit) as commit:
                with pytest.raises(LookupError) if fails else nullcontext():
                    app.call(lambda: work(session))
                commit.assert_called_once_with()

    await app.outside(request)
    assert app.stored == ([] if fails else [1])


@pytest.mark.parametrize("spec", [Engine, Connection])
async def test_session_can_have_a_mock_as_its_bind(app, spec):
    with Session(MagicMock(spec=spec)) as session:
        session.add(Note(id=1))
        assert len(session.new) == 1


async def test_mock_of_the_class_gets_no_session(app):
    def request():
        with app.sessions() as session, patch.object(Session, "commit") as commit:
            session.add(Note(id=1))
            session.commit()
        commit.assert_called_once_with()

    await app.outside(request)
    assert app.stored == []


async def test_commit_that_was_looked_up_before_the_call_stays_in_the_transaction(app):
    def work(session, commit):
        session.flush()
        commit()
        raise LookupError

    def request():
        with app.sessions() as session:
            session.add(Note(id=1))
            commit = session.commit
            app.call(lambda: work(session, commit))

    with pytest.raises(LookupError):
        await app.outside(request)
    assert app.stored == []


async def test_subclass_can_add_an_argument_to_begin(app):
    class LabelledSession(Session):
        def begin(self, nested=False, *, label=None):
            self.info["label"] = label
            return super().begin(nested)

    def request():
        with LabelledSession(app.engine) as session:
            for key in 1, 2:
                with session.begin(label=key):
                    session.add(Note(id=key))
                assert session.info["label"] == key

    await app.outside(request)
    assert app.stored == [1, 2]


async def test_session_of_another_engine_keeps_its_methods(app):
    engine = create_engine("sqlite://")
    with Session(engine) as session:
        session.execute(text("SELECT 1"))
        assert session.commit.__func__ is Session.commit
        assert session.begin.__func__ is Session.begin
    engine.dispose()


async def test_session_that_chooses_its_engine_in_the_call_joins_before_its_commit(app):
    commits = []

    class RoutingSession(Session):
        def get_bind(self, *args, **options):
            return self.info["engine"]

    def work(session):
        session.info["engine"] = app.engine
        session.commit()
        assert commits == []

    def request():
        with RoutingSession() as session:
            event.listen(session, "after_commit", commits.append)
            session.add(Note(id=1))
            app.call(lambda: work(session))

    await app.outside(request)
    assert app.stored == [1] and len(commits) == 1


async def test_session_with_binds_for_models_joins_before_its_commit(app):
    commits = []

    def work(session):
        session.commit()
        assert commits == []

    def request():
        with Session(binds={Note: app.engine}) as session:
            event.listen(session, "after_commit", commits.append)
            session.add(Note(id=1))
            app.call(lambda: work(session))

    await app.outside(request)
    assert app.stored == [1] and len(commits) == 1
