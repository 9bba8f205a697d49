"""MySQL's drivers do not serialize statements, so a branch does that for all of its users."""

from __future__ import annotations

from sqlalchemy.util import await_only

from tests.integration.orm.notes_app import on, run_concurrently


@on("pymysql", "aiomysql", among=["pymysql", "aiomysql", "asyncmy"])
async def test_session_and_connection_write_concurrently(app):
    def write_with_sessions():
        for key in range(20):
            app.add(key)

    async def write_asynchronously():
        async with (await app.notes.connection()).cursor() as cursor:
            for key in range(20, 40):
                await cursor.execute("INSERT INTO note VALUES (%s, SLEEP(0.005))", [key])

    def write_with_connection():
        if app.is_async:
            await_only(write_asynchronously())
            return
        with app.notes.blocking.connection().cursor() as cursor:
            for key in range(20, 40):
                cursor.execute("INSERT INTO note VALUES (%s, SLEEP(0.005))", [key])

    await app.run(lambda: run_concurrently(app, write_with_sessions, write_with_connection))
    assert app.stored == list(range(40))
