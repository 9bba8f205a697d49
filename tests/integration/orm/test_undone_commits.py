"""The warning for a function whose exception rolls back writes that it has committed."""

from __future__ import annotations

from contextlib import suppress
from functools import partial

import httpx
import pytest
from fastapi import FastAPI, HTTPException
from sqlalchemy.util import greenlet_spawn

from syncpoint import Coordinator, Sagas, TransactionAborted
from syncpoint.coordinator.transaction import scope
from syncpoint.http import Services, TransactionMiddleware
from tests.integration.orm.notes_app import App, Note, count, on
from tests.support.closed_port import CLOSED_ADDRESS


@pytest.fixture
def list_warnings(caplog, monkeypatch):
    monkeypatch.setattr(scope, "_warned", set())
    return lambda: [message for message in caplog.messages if "after a session's commit" in message]


def commit_and_raise(app, error):
    app.add(1)
    raise error


@on("psycopg", "asyncpg", "pymysql")
async def test_warning_is_logged_once_per_function(app, list_warnings):
    async def call_in_block():
        async with app.coordinator.transaction():
            await greenlet_spawn(commit_and_raise, app, PermissionError())

    def call_in_blocking_block():
        with app.coordinator.blocking.transaction():
            commit_and_raise(app, PermissionError())

    for _ in range(2):
        with pytest.raises(PermissionError):
            await app.run(partial(commit_and_raise, app, PermissionError("secret")))
        with pytest.raises(PermissionError):
            await (call_in_block() if app.is_async else app.outside(call_in_blocking_block))
    of_function, of_block = list_warnings()
    assert f"call_{'async' if app.is_async else 'blocking'}() raised PermissionError" in of_function
    assert "secret" not in of_function
    assert "a retry then makes them a second time" in of_function
    assert "call_in_block" in of_block
    assert app.stored == []


@on("psycopg")
async def test_warning_needs_a_committed_write_and_the_functions_own_error(make, list_warnings):
    app = await make(auto_enlist="strict")

    def commit_only_a_read():
        with app.sessions() as session:
            count(session)
            session.commit()
            session.add(Note(id=1))
            session.flush()
            raise PermissionError

    conflict = partial(commit_and_raise, app, TransactionAborted("conflict", retryable=True))
    for body in (commit_only_a_read, conflict, partial(app.add, 2)):
        with suppress(PermissionError, TransactionAborted):
            await app.run(body)
    assert list_warnings() == []
    assert app.stored == [2]


@on("psycopg", among=["psycopg"])
async def test_warning_names_a_saga_step(server, driver, second_database, list_warnings):
    app = App(server, driver, second_database, auto_enlist="strict")
    sagas = Sagas(app.coordinator, service="notes")

    @sagas.step(transactional=True, pivot=True, errors=(PermissionError,))
    def charge(amount: int) -> None:
        commit_and_raise(app, PermissionError())

    @sagas.saga
    async def order(amount: int) -> None:
        with suppress(PermissionError):
            await charge(amount)

    async with app.coordinator:
        await order(1)
        await order(2)
    app.engine.dispose()
    (warning,) = list_warnings()
    assert "the step charge raised PermissionError" in warning
    assert app.stored == []


@on("asyncpg", among=["asyncpg"])
async def test_warning_names_the_function_of_a_called_service(
    server, driver, second_database, list_warnings
):
    app = App(server, driver, second_database, auto_enlist="strict")
    secret = "s" * 40
    services = Services("services", [f"http://{CLOSED_ADDRESS}"], secret=secret)
    caller = Coordinator(second_database, cluster="shop", participants=[services])
    callee = Coordinator(second_database, cluster="shop", participants=[app.notes])
    service = FastAPI()
    service.add_middleware(TransactionMiddleware, coordinator=callee, secret=secret)

    @service.post("/")
    @callee.transactional(propagation="mandatory")
    async def sign_in():
        await greenlet_spawn(commit_and_raise, app, HTTPException(401))

    transport = services.transport(httpx.ASGITransport(service))
    async with callee, caller, httpx.AsyncClient(transport=transport) as client:
        for _ in range(2):
            with pytest.raises(TransactionAborted):
                async with caller.transaction():
                    await client.post(f"http://{CLOSED_ADDRESS}/")
    await app.given.dispose()
    (warning,) = list_warnings()
    assert "sign_in() raised HTTPException" in warning
    assert app.stored == []
