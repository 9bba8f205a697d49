"""The end of a session in a called service, which responds before the outcome is known."""

from __future__ import annotations

import asyncio
from contextlib import ExitStack, asynccontextmanager, nullcontext, suppress

import httpx
import pytest
from fastapi import BackgroundTasks, Depends, FastAPI, Response
from flask import Flask
from sqlalchemy import event, inspect
from sqlalchemy.exc import InvalidRequestError
from sqlalchemy.ext.asyncio import AsyncSession
from sqlalchemy.util import await_only

from syncpoint import Coordinator, TransactionAborted, TransactionError
from syncpoint.coordinator.transaction.context import current
from syncpoint.http import Services, TransactionMiddleware, WSGITransactionMiddleware
from tests.integration.orm.notes_app import Note, on
from tests.support.participants.http.services import SECRET, serving, serving_wsgi
from tests.support.waiting import until

each_way = pytest.mark.parametrize("way", ["strict", "enlist", "session"])


class NoteService:
    """A called service with one session, which joins in the given way."""

    def __init__(self, app, way, log):
        self.app = app
        self.way = way
        self.log = log
        self.events = []
        self.has_returned = False
        auto_enlist = "strict" if way == "strict" else False
        self.notes = type(app.notes)("notes", app.given, auto_enlist=auto_enlist)
        self.coordinator = Coordinator(log, cluster="calls", participants=[self.notes])
        self.api = FastAPI()
        self.api.add_middleware(TransactionMiddleware, coordinator=self.coordinator, secret=SECRET)

    def add_note(self):
        app = self.app
        given = AsyncSession(app.given) if app.is_async else app.sessions()
        notes = self.notes if app.is_async else self.notes.blocking
        wait = await_only if app.is_async else lambda result: result
        if self.way == "session":
            given = wait(notes.session())
        elif self.way == "enlist":
            wait(notes.enlist(given, flush_on_commit=True))
        self.session = getattr(given, "sync_session", given)
        for name in ("after_commit", "after_rollback", "after_soft_rollback"):
            event.listen(self.session, name, lambda *_, name=name: self.events.append(name))
        self.note = Note(id=1, body="paid")
        self.session.add(self.note)

    def store_note(self):
        self.add_note()
        if self.way == "strict":
            self.session.commit()

    @asynccontextmanager
    async def call(self, url=None):
        """Call the service. The block runs between its response and the caller's decision."""
        async with nullcontext(url) if url else serving(self._serve) as address:
            services = Services("services", [address], secret=SECRET)
            caller = Coordinator(self.log, cluster="calls", participants=[services])
            client = httpx.AsyncClient(transport=services.transport())
            async with caller, client, caller.transaction():
                response = await client.post(address)
                await until(lambda: url or self.has_returned)
                yield response

    async def _serve(self, scope, receive, send):
        with suppress(TransactionError):
            try:
                await self.api(scope, receive, send)
            finally:
                self.has_returned = True


@pytest.fixture
async def service(make, way, tmp_path):
    app = await make(auto_enlist=False, pool_size=2)
    await app.coordinator.close()
    return NoteService(app, way, f"sqlite:///{tmp_path / 'log.db'}")


@on("psycopg", "asyncpg")
@each_way
async def test_yes_vote_fires_no_outcome_and_leaves_the_session_usable(service, way):
    app = service.app
    seen = []

    def follow_up():
        seen.append((service.note.body, inspect(service.note).has_identity))
        if way != "session":  # that one is closed
            service.session.commit()
            service.events.append("background")
            service.session.add(Note(id=2))
            service.session.commit()

    @service.api.post("/")
    async def endpoint(tasks: BackgroundTasks):
        await app.outside(service.store_note)
        tasks.add_task(app.outside, follow_up)

    async with service.coordinator, service.call():
        assert seen == [("paid", True)]
        assert 1 not in app.stored
    assert app.stored == ([1] if way == "session" else [1, 2])
    assert service.events == ([] if way == "session" else ["background", "after_commit"])


@on("psycopg", among=["psycopg", "pymysql"])
@each_way
async def test_yes_vote_under_wsgi_fires_no_outcome_and_can_abort(service):
    flask = Flask("notes")
    flask.post("/")(lambda: service.store_note() or "")
    wsgi = WSGITransactionMiddleware(flask, coordinator=service.coordinator, secret=SECRET)
    try:
        with serving_wsgi(wsgi) as url, suppress(KeyError):
            async with service.call(url) as response:
                raise KeyError
    finally:
        await asyncio.to_thread(service.coordinator.blocking.close)
    assert (response.status_code, service.events, service.app.stored) == (200, [], [])


@on("asyncpg")
@each_way
async def test_no_vote_fires_after_rollback(service):
    @service.api.post("/")
    async def endpoint():
        await service.app.outside(service.store_note)
        return Response(status_code=409)

    with pytest.raises(TransactionAborted):
        async with service.coordinator, service.call():
            pass
    assert service.events == ["after_rollback", "after_soft_rollback"]
    assert inspect(service.note).transient


@on("psycopg", "asyncpg")
@pytest.mark.parametrize("way", ["strict"])
@pytest.mark.parametrize("moment", ["before_commit", "after_begin"])
async def test_close_during_the_flush_for_the_vote_aborts(service, moment):
    """An inner middleware lets a dependency exit at such a moment."""
    app = service.app
    loop = asyncio.get_running_loop()
    dependency = ExitStack()

    def exit_dependency(*_):
        exited = asyncio.run_coroutine_threadsafe(app.outside(dependency.close), loop)
        with suppress(InvalidRequestError):
            await_only(asyncio.wrap_future(exited)) if app.is_async else exited.result()

    def work():
        session = dependency.enter_context(app.sessions())
        dependency.enter_context(session.begin())
        session.add(Note(id=1, body="paid"))
        event.listen(session, moment, exit_dependency, once=True)

    @service.api.post("/")
    async def endpoint():
        await app.outside(work)

    with pytest.raises(TransactionAborted, match="add TransactionMiddleware before"):
        async with service.coordinator, service.call():
            pass
    assert app.stored == []


@on("asyncpg")
@pytest.mark.parametrize(
    ("way", "scope", "commits", "stored"),
    [
        ("strict", "request", True, []),
        ("strict", "request", False, []),
        ("strict", "function", True, [1]),
        ("enlist", "request", True, [1]),
    ],
)
async def test_changes_that_are_uncommitted_at_the_response_abort(service, scope, commits, stored):
    app = service.app

    async def end_session():
        yield
        if commits:
            await app.outside(service.session.commit)

    @service.api.post("/", dependencies=[Depends(end_session, scope=scope)])
    async def endpoint():
        await app.outside(service.add_note)

    with nullcontext() if stored else pytest.raises(TransactionAborted, match="scope='function'"):
        async with service.coordinator, service.call():
            pass
    assert app.stored == stored
    assert "after_commit" not in service.events


@on("asyncpg")
@pytest.mark.parametrize("way", ["strict"])
async def test_commit_during_the_vote_is_too_late(service):
    @service.api.post("/")
    async def endpoint():
        await service.app.outside(service.add_note)
        current().before_commit(service.session.commit)

    with pytest.raises(TransactionAborted, match="uncommitted changes to Note"):
        async with service.coordinator, service.call():
            pass
    assert service.app.stored == []


@on("asyncpg")
@pytest.mark.parametrize("way", ["strict", "enlist"])
async def test_rollback_after_a_yes_vote_is_reported_only_with_writes(service):
    def follow_up():
        session = service.session
        session.commit()
        session.get(Note, 2)
        session.rollback()
        service.events.append("write")
        session.connection().exec_driver_sql("INSERT INTO note VALUES (2, '')")
        session.rollback()

    @service.api.post("/")
    async def endpoint(tasks: BackgroundTasks):
        await service.app.outside(service.store_note)
        tasks.add_task(service.app.outside, follow_up)

    async with service.coordinator, service.call():
        pass
    assert service.events == ["write", "after_rollback", "after_soft_rollback"]
    assert service.app.stored == [1]
