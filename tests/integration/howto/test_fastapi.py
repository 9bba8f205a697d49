"""The FastAPI example: its lifespan, sessions and responses.

It runs on each test's event loop, so that faults can be injected. `test_workers` runs it under
uvicorn.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from functools import partial
from types import ModuleType
from typing import Any

import httpx
import pytest
from fastapi import Depends
from sqlalchemy.ext.asyncio import AsyncSession

from syncpoint import TransactionError
from syncpoint.testing import assert_atomic, lose_response, unreachable, vote_no
from tests.integration.howto.serving import BALANCE, ExampleDatabases, load
from tests.support.held_clock import clock_held
from tests.support.waiting import PATIENCE, until


@pytest.fixture
def example(shop: ExampleDatabases, monkeypatch: pytest.MonkeyPatch) -> ModuleType:
    """Import the service afresh, so that it uses this test's databases."""
    return load("fastapi_app", shop, monkeypatch)


@pytest.fixture
async def client(example: ModuleType) -> AsyncIterator[httpx.AsyncClient]:
    transport = httpx.ASGITransport(example.app)
    async with (
        example.app.router.lifespan_context(example.app),
        httpx.AsyncClient(transport=transport, base_url="http://shop") as client,
    ):
        yield client


async def post(
    client: httpx.AsyncClient, path: str, key: str, source: str, target: str, amount: int
) -> httpx.Response:
    return await client.post(
        path,
        json={"source": source, "target": target, "amount": amount},
        headers={"Idempotency-Key": key},
    )


async def test_fastapi_dependency_session_is_enlisted(
    client: httpx.AsyncClient, shop: ExampleDatabases
) -> None:
    answers = await asyncio.gather(
        *(post(client, "/transfers", f"k{n}", f"a{n}", "bob", n) for n in range(8))
    )
    assert [(item.status_code, item.json()) for item in answers] == [
        (200, {"balance": BALANCE - n}) for n in range(8)
    ]
    assert shop.entries() == {f"k{n}": 1 for n in range(8)}


async def test_fastapi_repeated_request_returns_first_response(
    client: httpx.AsyncClient, shop: ExampleDatabases
) -> None:
    answers = [await post(client, "/transfers", "k", "a1", "bob", 30) for _ in range(2)]
    answers += await asyncio.gather(
        *(post(client, "/transfers", "k", "a1", "bob", 30) for _ in range(3))
    )
    assert {(item.status_code, item.text) for item in answers} == {(200, '{"balance":9970}')}
    another = await post(client, "/transfers", "k", "a2", "bob", 500)
    assert another.status_code == 422 and "a1" not in another.text
    assert shop.balance("a1") == BALANCE - 30 and shop.entries() == {"k": 1}
    missing = await client.post("/transfers", json={"source": "a1", "target": "b", "amount": 1})
    assert missing.status_code == 422


async def test_fastapi_sync_endpoint_runs_in_thread(
    client: httpx.AsyncClient, shop: ExampleDatabases
) -> None:
    answers = await asyncio.gather(
        *(post(client, "/deposits", f"k{n}", "bob", f"a{n}", n) for n in range(8))
    )
    assert [item.status_code for item in answers] == [200] * 8
    repeated = await post(client, "/deposits", "k3", "bob", "a3", 3)
    assert repeated.status_code == 200 and repeated.json()["outcome"] == "committed"
    assert shop.balance("a3") == BALANCE + 3
    assert shop.entries() == {f"k{n}": 1 for n in range(8)}


async def test_fastapi_endpoint_exception_rolls_back(
    client: httpx.AsyncClient, shop: ExampleDatabases
) -> None:
    response = await post(client, "/transfers", "k", "nobody", "bob", 1)
    assert (response.status_code, response.json()) == (404, {"detail": "no such account"})
    assert shop.entries() == {}
    response = await post(client, "/transfers", "k", "a1", "bob", 1)
    assert response.status_code == 200 and shop.entries() == {"k": 1}


async def test_fastapi_overload_is_503_with_its_delay(
    client: httpx.AsyncClient, example: ModuleType, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def reject() -> None:
        raise example.Overloaded("no slot is free", retry_after=2.5)

    monkeypatch.setattr(example.ledger, "connection", reject)
    response = await post(client, "/transfers", "k", "a1", "bob", 1)
    assert (response.status_code, response.headers["Retry-After"]) == (503, "3")


async def test_fastapi_retryable_abort_is_503(
    client: httpx.AsyncClient, example: ModuleType, shop: ExampleDatabases
) -> None:
    with vote_no(example.ledger, "too many locks", retryable=True, times=3):
        response = await post(client, "/transfers", "k", "a1", "bob", 1)
    assert response.status_code == 503 and response.headers["Retry-After"] == "1", response.text
    assert response.json() == {"error": "try again"}
    with unreachable(example.coordinator):
        response = await post(client, "/transfers", "k", "a1", "bob", 1)
    assert response.status_code == 503 and response.headers["Retry-After"] == "1", response.text
    again = await post(client, "/transfers", "k", "a1", "bob", 1)
    assert again.status_code == 200 and shop.entries() == {"k": 1}


async def test_fastapi_session_can_be_enlisted_again(
    client: httpx.AsyncClient, example: ModuleType, shop: ExampleDatabases
) -> None:
    stubborn = example.coordinator.transactional(timeout=60, attempts=2)
    example.app.post("/stubborn")(stubborn(example.transfer.__wrapped__))
    with vote_no(example.ledger, "too many locks", retryable=True):
        response = await post(client, "/stubborn", "k", "a1", "bob", 1)
    assert response.status_code == 200, response.text
    assert shop.balance("a1") == BALANCE - 1 and shop.entries() == {"k": 1}


async def test_fastapi_current_user_and_committing_repository_are_atomic(
    client: httpx.AsyncClient, example: ModuleType, shop: ExampleDatabases
) -> None:
    async def pay(user: str, path: str = "/payments") -> httpx.Response:
        return await client.post(f"{path}?target=bob&amount=30", headers={"X-User": user})

    assert (await pay("unknown")).status_code == 401
    with vote_no(example.ledger, "a deferred constraint"):
        assert (await pay("a1")).status_code == 409
    assert shop.balance("a1") == BALANCE and shop.entries() == {}
    with vote_no(example.ledger, "too many locks", retryable=True, times=2):
        assert (await pay("a1")).json() == {"balance": BALANCE - 30}
    # More requests than the engine's pool wait for one row, maybe beyond the example's timeout.
    patient = example.coordinator.transactional(timeout=PATIENCE, attempts=1)
    example.app.post("/patient")(patient(example.pay.__wrapped__))
    responses = await asyncio.gather(*(pay("a1", "/patient") for _ in range(30)))
    assert [response.text for response in responses if response.status_code != 200] == []
    assert shop.balance("a1") == BALANCE - 31 * 30 and shop.entries() == {"a1": 31}


async def test_fastapi_dependency_begin_block_commits_with_endpoint(
    client: httpx.AsyncClient, example: ModuleType, shop: ExampleDatabases
) -> None:
    async def get_session() -> AsyncIterator[AsyncSession]:
        async with AsyncSession(example.engine) as session, session.begin():
            yield session

    async def withdraw_without_commit(session: AsyncSession, account: Any, amount: int) -> None:
        account.balance -= amount

    example.app.dependency_overrides[example.get_session] = get_session
    example.withdraw = withdraw_without_commit
    pay = partial(client.post, "/payments?target=bob&amount=30", headers={"X-User": "a1"})
    with vote_no(example.ledger, "a deferred constraint"):
        assert (await pay()).status_code == 409
    assert (await pay()).status_code == 200
    assert shop.balance("a1") == BALANCE - 30 and shop.entries() == {"a1": 1}


async def test_fastapi_non_retryable_abort_is_409(
    client: httpx.AsyncClient, example: ModuleType, shop: ExampleDatabases
) -> None:
    with vote_no(example.ledger, "a deferred constraint"):
        response = await post(client, "/transfers", "k", "a1", "bob", 1)
    assert (response.status_code, response.json()) == (409, {"error": "rolled back"})
    assert "Retry-After" not in response.headers
    assert shop.balance("a1") == BALANCE and shop.entries() == {}


async def test_fastapi_unknown_outcome_is_202_and_can_be_polled(
    client: httpx.AsyncClient, example: ModuleType, shop: ExampleDatabases
) -> None:
    hurried = example.coordinator.transactional(
        timeout=2, idempotency_key=lambda key, **_: key, record_result=True
    )
    example.app.post("/hurried")(hurried(example.transfer.__wrapped__))
    with (
        lose_response(example.coordinator, "propose", times=10_000) as fault,
        clock_held(until=lambda: fault.struck),
    ):
        response = await post(client, "/hurried", "k", "a1", "bob", 1)
    assert response.status_code == 202, response.text
    where = response.headers["Location"]
    assert where == f"/transactions/{response.json()['transaction']}"

    async def read_decision() -> str | None:
        status: str = (await client.get(where)).json()["status"]
        return None if status == "undecided" else status

    assert await until(read_decision) == "committed"
    repeated = await post(client, "/hurried", "k", "a1", "bob", 1)
    assert (repeated.status_code, repeated.json()) == (200, {"balance": BALANCE - 1})
    assert (await client.get("/transactions/nonsense")).status_code == 404
    await assert_atomic(example.coordinator)
    assert shop.entries() == {"k": 1}


async def test_fastapi_dependency_commits_before_response_only_in_function_scope(
    client: httpx.AsyncClient, example: ModuleType
) -> None:
    async def begun() -> AsyncIterator[None]:
        async with example.coordinator.transaction(timeout=60):
            yield

    async def endpoint() -> None:
        for participant in (example.accounts, example.ledger):
            conn = await participant.connection()
            await conn.execute("CREATE TABLE never (id int)")

    example.app.post("/in-time", dependencies=[Depends(begun, scope="function")])(endpoint)
    example.app.post("/too-late", dependencies=[Depends(begun)])(endpoint)
    with vote_no(example.ledger):
        assert (await client.post("/in-time")).status_code == 409
    with pytest.raises(TransactionError, match="scope='function'"):
        await client.post("/too-late")
