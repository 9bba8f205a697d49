"""Secret values reach steps, and no display, error message or log record."""

from __future__ import annotations

import asyncio
import dataclasses
import json
import logging
import traceback

import pydantic
import pytest
from pydantic import Secret, SecretBytes, SecretStr

from syncpoint import Coordinator, IdempotencyKeyConflict, SagaCompensated, Sagas, TransactionError
from syncpoint.coordinator.cli import main
from syncpoint.saga.core.model import EventAwaited, EventSent
from syncpoint.saga.journal.external_events import parse_event_value
from syncpoint.saga.serialization.schemas import encode_schema
from tests.support.saga.journals import JournalFile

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
        while "account" not in str(await handle.doing()):
            await asyncio.sleep(0.01)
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


def test_secrets_are_masked_in_commands_errors_and_logs(tmp_path, capsys, caplog):
    caplog.set_level(logging.DEBUG, "syncpoint")
    tracebacks = asyncio.run(run_service(tmp_path))
    assert CLEAR not in "".join(tracebacks)
    assert CLEAR not in repr([vars(record) for record in caplog.records])
    config = tmp_path / "syncpoint.toml"
    config.write_text('cluster = "bank"\nlog = "sqlite:///log.db"\n')
    for command in (["show", "done"], ["show", "failed"], ["list", "--all"]):
        for options in ([], ["--json"]):
            assert main(["sagas", *command, *options, "--config", str(config)]) == 0
            output = "".join(capsys.readouterr())
            assert CLEAR not in output
            assert "*****" in output


def test_event_that_was_not_received_is_masked_by_the_awaited_type(tmp_path, capsys):
    journals = JournalFile(tmp_path)
    value = {"logins": {"a": [{"user": "ann", "phrase": CLEAR}]}, "parts": [CLEAR], "blob": CLEAR}
    sent = EventSent("account", "k", json.dumps(value).encode())
    journals.write("s", sent, EventAwaited("account#0", "account", encode_schema(Account)))
    assert main(["sagas", "show", "s", "--json", "--config", str(journals.config)]) == 0
    output = capsys.readouterr().out
    assert CLEAR not in output and '"ann"' in output


def test_malformed_event_text_is_not_quoted():
    # The daemon writes this message to the audit log.
    with pytest.raises(TransactionError) as raised:
        parse_event_value(f'{{"phrase": "{CLEAR}"')
    assert CLEAR not in str(raised.value)
