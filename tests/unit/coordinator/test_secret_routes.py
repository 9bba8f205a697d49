"""One canary value is sent along every route by which data is stored, logged or displayed."""

from __future__ import annotations

import asyncio
import logging
import time
from uuid import uuid4

import pytest
from opentelemetry.sdk.trace import TracerProvider
from opentelemetry.sdk.trace.export import SimpleSpanProcessor
from opentelemetry.sdk.trace.export.in_memory_span_exporter import InMemorySpanExporter

from syncpoint import (
    AlreadyDecided,
    Coordinator,
    IdempotencyKeyConflict,
    SagaCompensated,
    Sagas,
    StepFailed,
    TransactionAborted,
    TransactionError,
)
from syncpoint._operations.admin.resolve import parse_reason
from syncpoint._operations.cli import main
from syncpoint._operations.server.access.tokens import Role
from syncpoint.coordinator import description, tracing
from syncpoint.coordinator.errors import one_line
from syncpoint.coordinator.passwords import SecretMasker, mask_passwords, redacted_repr
from syncpoint.coordinator.runtime.log_setup import log_event
from syncpoint.coordinator.transaction.labels import check_labels
from syncpoint.saga.replay import runner
from syncpoint.testing import FAST_SETTINGS, Memory, vote_no
from tests.support.operations.server_app import ServerHarness

CANARY = "c4naryc4nary"
NAMES = ("password", "jwt", "ssn", "signing_key", "card_number", "cvv", "dsn", "scram_client_key")
TEXTS = (
    f"/pay?api_key={CANARY}",
    f"Bearer {CANARY}",
    f"Authorization: Token {CANARY}",
    f"X-Api-Key: {CANARY}",
    f"Cookie: a=1; id={CANARY}",
    f"{{'jwt': '{CANARY}'}}",
    f"amqp://ann:{CANARY}@mq",
    f"bearer {CANARY}",
    f"authorization: Token {CANARY}",
    f"x-api-key: {CANARY}",
    f"cookie: id={CANARY}",
    f"[(b'x-api-key', b'{CANARY}')]",
    f"Client(auth=('ann', '{CANARY}'))",
    f"{{'credentials': ['ann', '{CANARY}']}}",
    f'password="a {CANARY}"',
    f"Key (card_number)=({CANARY}) already exists",
)
MESSAGE = "401 for " + "\n".join(TEXTS)


@pytest.fixture
def spans():
    exporter, provider = InMemorySpanExporter(), TracerProvider()
    provider.add_span_processor(SimpleSpanProcessor(exporter))
    tracing.install(provider)
    yield exporter
    tracing.uninstall()


def format_records(caplog):
    return caplog.text + repr([vars(record) for record in caplog.records])


@pytest.mark.parametrize("text", TEXTS)
def test_secret_in_text_is_masked_on_every_route(text, caplog):
    error = RuntimeError(text)
    logger = logging.getLogger("syncpoint.driver")
    log_event(logger, logging.ERROR, "a", "%s %s", text, error, reason=text, exc_info=error)
    log_event(logger, logging.ERROR, "a", text)
    shown = [
        *(format_records(caplog), repr(TransactionAborted(text)), one_line(error)),
        *(redacted_repr(text), parse_reason(text), check_labels({"note": text})["note"]),
        SecretMasker().mask_value(text),
    ]
    assert all("***" in item and CANARY not in item for item in shown), shown
    assert mask_passwords(mask_passwords(text)) == mask_passwords(text)


@pytest.mark.parametrize("text", ["card_number=4111 1111 1111 1111", "reset_token=111111"])
def test_secret_of_digits_is_masked(text):
    assert "1" not in mask_passwords(text)
    assert check_labels({"accessToken": 111111, "token": 7}) == {"accessToken": "***", "token": "7"}


@pytest.mark.parametrize(
    "text",
    [
        "Basic Authentication failed",
        "card authorization: declined",
        "'http://localhost:8000' refused ann@example.com",
        "missing ['password', 'email']",
        "token=7, max_tokens=100",
    ],
)
def test_text_without_a_secret_is_unchanged(text):
    assert str(TransactionAborted(text)) == text


def test_description_of_an_earlier_release_is_masked_when_read(monkeypatch):
    abort = description.AbortReason("exception", "OSError", MESSAGE)
    old = description.TransactionDescription(labels={"jwt": CANARY, "token": "7"}, abort=abort)
    monkeypatch.setattr(description, "shorten_message", str)
    stored = description.encode_description(old)
    read = description.decode_description(stored)
    assert CANARY.encode() in stored and CANARY not in repr(read)
    assert read.labels == {"jwt": "***", "token": "7"}


def test_transaction_secrets_are_not_stored_logged_or_printed(tmp_path, caplog, capsys, spans):
    caplog.set_level(logging.DEBUG, "syncpoint")
    log, config, stock = f"sqlite:///{tmp_path}/log.db", tmp_path / "s.toml", Memory("stock")
    config.write_text(f'cluster = "c"\nlog = "{log}"\n')
    coordinator = Coordinator(log, cluster="c", participants=[stock])
    labels = dict.fromkeys(NAMES, CANARY)

    @coordinator.transactional(idempotency_key=lambda key, **_: key, labels=labels)
    def pay(key, jwt, url, **more):
        if key == "failing":
            raise RuntimeError(MESSAGE)

    with coordinator.blocking:
        pay("paid", jwt=CANARY, url=TEXTS[0], ssn=CANARY, headers=[("X-Auth", CANARY)])
        with pytest.raises(IdempotencyKeyConflict) as conflict:
            pay("paid", jwt=f"{CANARY}2", url=TEXTS[0], **{"z": [0] * 99, "cvv2": CANARY})
        with pytest.raises(AlreadyDecided) as decided, coordinator.blocking.transaction(key="paid"):
            pass
        with pytest.raises(RuntimeError):
            pay("failing", jwt=CANARY, url="")
    assert main(["list", "--state", "aborted", "--json", "--config", str(config)]) == 0
    main(["forget", "0" * 32, "--reason", MESSAGE, "--config", str(config)])
    main(["audit", "list", "--config", str(config)])
    printed = "".join(capsys.readouterr())
    stored = b"".join(path.read_bytes() for path in tmp_path.rglob("*") if path.is_file())
    assert printed.count("401 for") == 2 and b"401 for" in stored
    assert decided.value.asked.arguments.keys() == {"key", "jwt", "url", "more"}
    traced = [span.to_json() for span in spans.get_finished_spans()]
    shown = printed, stored, format_records(caplog), conflict.value, decided.value.asked, traced
    assert traced and CANARY not in repr(shown)


async def test_failure_secrets_are_not_served_logged_or_traced(tmp_path, caplog, spans):
    caplog.set_level(logging.DEBUG, "syncpoint")
    stock = Memory("stock")
    coordinator = Coordinator(
        f"memory:{uuid4()}", cluster="c", participants=[stock], settings=FAST_SETTINGS
    )
    sagas = Sagas(coordinator, service="shop")

    @sagas.step(harmless=True, exhausted="compensate")
    async def call(ssn: list[str]) -> None:
        raise RuntimeError(MESSAGE)

    @sagas.saga
    async def order(ssn: list[str]) -> None:
        await call(ssn)

    async with coordinator:
        with pytest.raises(SagaCompensated):
            await order.with_id("order-1")([CANARY])
        with pytest.raises(TransactionError, match="already exists") as conflict:
            await order.with_id("order-1")([CANARY, CANARY])
        with vote_no(stock, reason=MESSAGE), pytest.raises(TransactionAborted) as aborted:
            async with coordinator.transaction(labels={"jwt": CANARY}) as transaction:
                await stock.put("a", 1)
    async with coordinator:
        server = ServerHarness(tmp_path, coordinator, per_second=1e6)
        await server.poll()
        api, browser = server.client(server.token(Role.ADMIN)), await server.browser(Role.ADMIN)
        pages = [
            (await client.get(prefix + path)).text
            for client, prefix in ((api, "/api/v1"), (browser, ""))
            for path in ("/sagas/order-1", f"/transactions/{transaction.id_in_logs}")
        ]
    assert all("401 for" in page for page in pages)
    traced = [span.to_json() for span in spans.get_finished_spans()]
    shown = pages, format_records(caplog), conflict.value, aborted.value, traced
    assert traced and CANARY not in repr(shown)


async def test_error_of_an_unreachable_participant_is_masked():
    class Queue(Memory):
        async def recover(self, *args, **kwargs):
            raise ConnectionError(MESSAGE)

    async with Coordinator(f"memory:{uuid4()}", cluster="c", participants=[Queue("mq")]) as opened:
        reason = (await opened.recover()).unreachable["mq"]
    assert "401 for" in reason and CANARY not in reason


@pytest.mark.parametrize(
    "unit",
    [
        "token==",
        "token=1.",
        "passw",
        "scram_",
        ":/a:",
        "/",
        "password='\\",
        "Bearer  ",
        "a-",
        "?a",
        "token=(",
        "token=a",
        "jwt', '",
        "pin=1111 ",
    ],
)
def test_masking_takes_linear_time(unit):
    def measure(size):
        text, started = f":{unit * (size // len(unit))} @", time.thread_time()
        SecretMasker().mask_message(text), redacted_repr(text), mask_passwords(text)
        return time.thread_time() - started

    # timing: compares this thread's CPU time, and quadratic time would give a factor of 64
    assert any(measure(32_000) < 32 * measure(4_000) for _ in range(5))


@pytest.mark.parametrize("is_stored_whole", [False, True], ids=["ours", "earlier release"])
async def test_url_of_a_failed_step_is_masked(tmp_path, capsys, monkeypatch, is_stored_whole):
    if is_stored_whole:
        monkeypatch.setattr(runner, "format_stored_message", str)
    log = f"sqlite:///{tmp_path}/log.db"
    config = tmp_path / "s.toml"
    config.write_text(f'cluster = "c"\nlog = "{log}"\n')
    coordinator = Coordinator(log, cluster="c")
    sagas = Sagas(coordinator, service="delivery")
    seen = []

    @sagas.step(harmless=True, exhausted="compensate")
    async def look_up() -> None:
        raise ValueError(f"403 for https://maps.example/{CANARY}/orders/7?appid={CANARY}")

    @sagas.saga
    async def plan_route() -> None:
        try:
            await look_up()
        except StepFailed as failure:
            seen.append(failure.message)
            raise

    async with coordinator:
        with pytest.raises(SagaCompensated) as raised:
            await plan_route.with_id("route")()
    assert raised.value.__cause__.message == seen[0], "the first run sees the recorded text"
    stored = b"".join(path.read_bytes() for path in tmp_path.rglob("*") if path.is_file())
    assert (CANARY.encode() in stored) == is_stored_whole
    for command in (["list", "--state", "COMPENSATED"], ["show", "route"]):
        await asyncio.to_thread(main, ["sagas", *command, "--json", "--config", str(config)])
        printed = capsys.readouterr().out
        assert "/orders/7?appid=***" in printed and CANARY not in printed
