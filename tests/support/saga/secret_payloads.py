"""A service that passes secrets through every kind of payload."""

from __future__ import annotations

import asyncio
import dataclasses
import traceback

import pydantic
import pytest
from pydantic import Secret, SecretBytes, SecretStr

from syncpoint import Coordinator, IdempotencyKeyConflict, SagaCompensated, Sagas, TransactionError
from tests.support.saga.activity import until_doing

CLEAR = "hunter2"


class Login(pydantic.BaseModel):
    user: str
    phrase: SecretStr


class Account(pydantic.BaseModel):
    logins: dict[str, list[Login | None]]
    blob: SecretBytes = SecretBytes(CLEAR.encode())
    parts: Secret[list[str]] = Secret([CLEAR])


@dataclasses.dataclass
class Request:
    account: Account
    extra: tuple[int, SecretStr]


class Rejected(Exception):
    def __init__(self, login: Login, phrase: SecretStr):
        super().__init__(login, phrase)
        self.login = login


def login(user="ann"):
    return Login(user=user, phrase=CLEAR)


def request(user="ann"):
    return Request(Account(logins={"a": [None, login(user)]}), (1, SecretStr(CLEAR)))


async def run_service(directory):
    """Pass secrets through every kind of payload; return the tracebacks of rejected calls."""
    coordinator = Coordinator(f"sqlite:///{directory}/log.db", cluster="bank")
    sagas, tracebacks, received = Sagas(coordinator), [], []

    @sagas.step(harmless=True)
    async def verify(given: Request) -> Login:
        received.append(given.extra[1].get_secret_value())
        return given.account.logins["a"][1]

    @sagas.step(harmless=True, errors=(Rejected,))
    async def reject(given: Login) -> None:
        raise Rejected(given, given.phrase)

    @sagas.saga
    async def enroll(given: Request, succeeds: bool) -> Login:
        verified = await verify(given)
        sagas.progress(verified)
        if not succeeds:
            await reject(verified)
        for _ in range(3):
            account = await sagas.event("account", Account)
            received.append(account.logins["a"][1].phrase.get_secret_value())
        return verified

    @coordinator.transactional(idempotency_key=lambda given: "key", record_result=True)
    async def register(given: Request) -> Login:
        return login()

    async def fails(error, call):
        with pytest.raises(error) as raised:
            await call
        tracebacks.append("".join(traceback.format_exception(raised.value)))

    plain = {"logins": {"a": [None, {"user": "ann", "phrase": CLEAR}]}, "parts": [CLEAR]}
    async with coordinator, asyncio.timeout(30):
        handle = await enroll.with_id("done").start(request(), True)
        await until_doing(handle, "account")
        malformed = {"logins": {"a": [{"phrase": CLEAR}]}}
        await fails(TransactionError, sagas.send("done", "account", malformed))
        await sagas.send("done", "account", request().account, key="k")
        await fails(
            IdempotencyKeyConflict, sagas.send("done", "account", request("bo").account, key="k")
        )
        await sagas.send("done", "account", plain)
        await sagas.send("done", "account", plain)
        assert await handle.result() == login()
        await fails(TransactionError, enroll.with_id("done").start(request("bo"), True))
        await fails(SagaCompensated, enroll.with_id("failed")(request(), False))
        assert await register(request()) == await register(request()) == login()
        await fails(IdempotencyKeyConflict, register(request("bo")))
    assert received == [CLEAR] * 5
    return tracebacks
