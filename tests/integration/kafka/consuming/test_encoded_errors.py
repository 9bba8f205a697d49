"""With a payload codec, a handler's error is stored encoded, and shown only with that codec."""

from __future__ import annotations

import pytest

from syncpoint._operations.server.access.tokens import Role
from syncpoint.participants.kafka.consumer import partitions, position_rows
from tests.integration.kafka.consuming.consumer_commands import ConsumerCommands, declare
from tests.support.coordinator.encryption import OLD_KEY, aes_codec
from tests.support.operations.server_app import ServerHarness
from tests.support.participants.kafka.consuming import ConsumingService
from tests.support.waiting import PATIENCE, until

PRIVATE = "hepatitis"
URL = "https://maps.example/v1?appid=c4nary"


@pytest.fixture(autouse=True)
def short_backoff(monkeypatch):
    monkeypatch.setattr(partitions, "INITIAL_RECORD_BACKOFF", 0.01)
    monkeypatch.setattr(position_rows, "NOTE_TIMEOUT", PATIENCE)


@pytest.fixture
def shell(orders, capsys, monkeypatch):
    return ConsumerCommands(orders, capsys, monkeypatch)


class BrokenCodec:
    def encode(self, data):
        raise OSError("the key service is down")

    decode = encode


def create_service(orders):
    return ConsumingService(orders, payload_codec=aes_codec(OLD_KEY))


async def reject(record):
    """Raise an error whose encoded traceback is longer than the limit for a plain one."""
    cause = ExceptionGroup("", [OSError(letter * 3000) for letter in "abc"])
    raise ValueError(f"{PRIVATE} {'x' * 3000}") from cause


def read_tables(orders):
    return str([orders.query(f"TABLE syncpoint_{name}") for name in ("position", "dead_letter")])


async def store_dead_letter(orders, service):
    await orders.produce([0])
    async with service, service.running(reject, attempts=1):
        await until(lambda: orders.query("SELECT id FROM syncpoint_dead_letter"))
    return orders.query("SELECT id FROM syncpoint_dead_letter")[0][0]


async def read_api(orders, service, directory):
    harness = ServerHarness(directory, service.coordinator, per_second=1e6)
    await harness.poll()
    await harness.context.poller.consumers.measure()
    client = harness.client(harness.token(Role.OPERATOR))
    return (await client.get(f"/api/v1/consumers?name=events/{orders.group}")).text


async def test_message_of_a_failing_record_is_encoded(orders, shell, tmp_path):
    await orders.produce([0])
    async with create_service(orders) as service:
        with pytest.raises(ValueError, match=PRIVATE):
            await service.run_until_error(reject)
        assert PRIVATE in await read_api(orders, service, tmp_path)
    assert PRIVATE not in read_tables(orders)
    await shell.view("show", app=create_service(orders))
    assert PRIVATE in shell.output
    await shell.view("show")
    assert "ValueError" in shell.output and "set payload_codec" in shell.output


async def test_traceback_of_a_dead_letter_is_encoded(orders, shell, tmp_path):
    letter = await store_dead_letter(orders, create_service(orders))
    assert PRIVATE not in read_tables(orders)
    for arguments in (["--json"], [letter]):
        assert await shell.view("dead-letters", *arguments, app=create_service(orders)) == 0
        assert PRIVATE in shell.output
        assert await shell.view("dead-letters", *arguments) == 0
        assert "ValueError" in shell.output and "set payload_codec" in shell.output
    async with create_service(orders) as service:
        assert PRIVATE in await read_api(orders, service, tmp_path)

    orders.query("UPDATE syncpoint_dead_letter SET error = ''")
    app = create_service(orders)
    declare(app)(reject)
    await shell.change("retry", letter, app=app)
    assert "encoded by payload_codec" in read_tables(orders) and PRIVATE not in read_tables(orders)


async def test_plain_traceback_of_an_earlier_release_is_shown_masked(orders, shell):
    letter = await store_dead_letter(orders, ConsumingService(orders))
    orders.query(f"UPDATE syncpoint_dead_letter SET error = 'ValueError: 403 for {URL}'")
    for arguments in (["--json"], [letter]):
        assert await shell.view("dead-letters", *arguments, app=create_service(orders)) == 0
        assert "403 for https://maps.example/v1?appid=***" in shell.output
        assert "c4nary" not in shell.output


async def test_failing_codec_loses_only_the_message(orders):
    await store_dead_letter(orders, ConsumingService(orders, payload_codec=BrokenCodec()))
    assert "payload codec failed" in read_tables(orders) and PRIVATE not in read_tables(orders)
