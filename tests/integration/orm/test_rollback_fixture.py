"""SQLAlchemy's recipe for tests, an outer transaction that is rolled back, cannot be enlisted."""

from __future__ import annotations

import pytest
from sqlalchemy.ext.asyncio import AsyncSession
from sqlalchemy.orm import Session
from sqlalchemy.util import await_only

from syncpoint import ConfigurationError, TransactionAborted
from tests.integration.orm.notes_app import Note, on


@on("psycopg", "asyncpg", "pymysql")
@pytest.mark.parametrize(
    ("auto_enlist", "has_rows"), [(False, False), ("strict", True), ("strict", False)]
)
@pytest.mark.parametrize("mode", ["create_savepoint", "conditional_savepoint"])
async def test_rollback_fixture_error_names_rolled_back(make, auto_enlist, has_rows, mode):
    error = TransactionAborted if auto_enlist and not has_rows else ConfigurationError
    app = await make(auto_enlist=auto_enlist)

    def store(session):
        if not auto_enlist and app.is_async:
            await_only(app.notes.enlist(AsyncSession(sync_session_class=lambda **_: session)))
        elif not auto_enlist:
            app.notes.blocking.enlist(session)
        session.add(Note(id=2))
        session.commit()

    def run_test():
        with app.engine.connect() as connection:
            connection.begin()
            with Session(connection, join_transaction_mode=mode) as session:
                if has_rows:
                    session.add(Note(id=1))
                    session.commit()
                with pytest.raises(error, match=r"syncpoint\.testing\.rolled_back"):
                    app.call(lambda: store(session))

    await app.outside(run_test)
    assert app.stored == []
