"""A FastAPI service with the session patterns of the FastAPI and SQLAlchemy manuals.

A database has one participant. With the argument `def`, it has the engine of the `def` endpoints.
"""

from __future__ import annotations

import asyncio
import sys
from contextlib import suppress
from typing import Annotated

import uvicorn
from fastapi import BackgroundTasks, Depends, FastAPI, HTTPException
from sqlalchemy import create_engine, insert
from sqlalchemy.exc import IntegrityError
from sqlalchemy.ext.asyncio import AsyncSession, async_sessionmaker, create_async_engine
from sqlalchemy.orm import Session

from syncpoint.http import TransactionMiddleware
from syncpoint.postgres import PostgreSQL
from tests.integration.services.differential.notes import URL, Note, work_in_background
from tests.integration.services.differential.service import (
    SECRET,
    create_coordinator,
    record,
    recording_request,
)

engine = create_engine(URL)
async_engine = create_async_engine(URL)
sessions = async_sessionmaker(async_engine, expire_on_commit=False)
notes = PostgreSQL("notes", engine if "def" in sys.argv else async_engine, auto_enlist="strict")
coordinator = create_coordinator(notes)
app = FastAPI()
app.add_middleware(TransactionMiddleware, coordinator=coordinator, secret=SECRET)


@app.middleware("http")
async def pass_through(request, call_next):
    return await call_next(request)


def endpoint(function):
    """Serve a function with and without `transactional`."""
    app.post(f"/plain/{function.__name__}")(function)
    app.post(f"/decorated/{function.__name__}")(coordinator.transactional(function))


def get_blocking_session():
    with Session(engine) as session:
        yield session


async def get_session():
    async with sessions() as session:
        yield session


async def get_committing_session():
    async with sessions() as session:
        yield session
        await session.commit()


async def get_begun_session():
    async with sessions() as session, session.begin():
        yield session


BlockingSession = Annotated[Session, Depends(get_blocking_session)]
RequestSession = Annotated[AsyncSession, Depends(get_session)]


@endpoint
def commit_in_thread(session: BlockingSession):
    note = Note(text="note")
    session.add(note)
    session.commit()
    session.refresh(note)
    return note.text


@endpoint
async def commit(session: RequestSession):
    note = Note(text="note")
    session.add(note)
    await session.commit()
    return note.text


@endpoint
async def own_session():
    async with sessions.begin() as session:
        kept, deleted = Note(text="draft"), Note(text="deleted")
        session.add_all([kept, deleted])
        await session.flush()
        kept.text = "note"
        await session.delete(deleted)


@endpoint
async def savepoint(session: RequestSession):
    session.add(Note(text="note"))
    with suppress(IntegrityError):
        async with session.begin_nested():
            session.add(Note(text="note"))
    await session.commit()


@endpoint
async def no_commit(session: RequestSession):
    session.add(Note(text="note"))


@endpoint
async def error_after_commit(session: RequestSession):
    session.add(Note(text="note"))
    await session.commit()
    raise HTTPException(422)


@endpoint
async def begin_in_dependency(session: Annotated[AsyncSession, Depends(get_begun_session)]):
    session.add(Note(text="note"))


@app.post("/plain/commit_after_response")
async def commit_after_response(session: Annotated[AsyncSession, Depends(get_committing_session)]):
    session.add(Note(text="note"))


@app.post("/plain/function_scope")
async def function_scope(
    session: Annotated[AsyncSession, Depends(get_committing_session, scope="function")],
):
    session.add(Note(text="note"))


@app.post("/decorated/participant_session")
@coordinator.transactional
async def participant_session():
    session = await notes.session()
    session.add(Note(text="note"))


@endpoint
async def background(session: RequestSession, tasks: BackgroundTasks):
    async def work():
        async with sessions() as own:
            await own.run_sync(work_in_background)

    session.add(Note(text="note"))
    await session.commit()
    tasks.add_task(work)


@endpoint
async def background_same_session(session: RequestSession, tasks: BackgroundTasks):
    note = Note(text="note")
    session.add(note)
    await session.commit()
    tasks.add_task(lambda: record(f"background reads {note.text}"))
    tasks.add_task(session.run_sync, work_in_background)


@app.post("/plain/background_in_block")
async def background_in_block(
    session: Annotated[AsyncSession, Depends(get_begun_session)], tasks: BackgroundTasks
):
    session.add(Note(text="note"))
    await session.flush()
    tasks.add_task(session.execute, insert(Note).values(text="background"))


@endpoint
def background_in_thread(session: BlockingSession, tasks: BackgroundTasks):
    session.add(Note(text="note"))
    session.commit()
    tasks.add_task(work_in_background, session)


@endpoint
def expired_object(session: BlockingSession, tasks: BackgroundTasks):
    note = Note(text="note")
    session.add(note)
    session.commit()
    tasks.add_task(lambda: record(f"background reads {note.text}"))


async def observed(scope, receive, send) -> None:
    with recording_request(scope["path"]):
        try:
            await app(scope, receive, send)
        except Exception as error:
            record(f"raised {type(error).__name__}")
            raise


async def serve() -> None:
    port = int(sys.argv[1])
    config = uvicorn.Config(observed, port=port, log_level="warning", lifespan="off", ws="none")
    async with coordinator:
        await uvicorn.Server(config).serve()


if __name__ == "__main__":
    asyncio.run(serve())
