"""Payloads are encoded at rest, and a process without the key neither runs nor damages them."""

from __future__ import annotations

import asyncio
import json
import sys
from contextvars import ContextVar

import pytest

from syncpoint import (
    ConfigurationError,
    Coordinator,
    IdempotencyKeyConflict,
    PayloadCodecError,
    TransactionAborted,
    TransactionError,
)
from syncpoint._operations.cli import main
from syncpoint.coordinator.transaction.fingerprint_codec import split_attachment
from syncpoint.saga.journal.retention import build_tombstone
from syncpoint.testing import check_replay
from tests.support.coordinator.encryption import EXAMPLE, NEW_KEY, OLD_KEY, WRONG_KEY, aes_codec
from tests.support.saga.clinic import RESULT, Clinic, stored_values
from tests.support.virtual_time import virtual_clock
from tests.support.waiting import until

pytestmark = virtual_clock


class FlakyCodec:
    def __init__(self):
        self.codec, self.broken = aes_codec(OLD_KEY), False

    def encode(self, data):
        return self._available().encode(data)

    def decode(self, data):
        return self._available().decode(data)

    def _available(self):
        if self.broken:
            raise OSError("key material in a message")
        return self.codec


async def until_logged(caplog, text):
    async with asyncio.timeout(30):
        await until(lambda: text in caplog.text)


@pytest.mark.parametrize("encrypted", [True, False])
async def test_log_holds_plain_text_only_without_codec(tmp_path, encrypted):
    clinic = Clinic(tmp_path, aes_codec(OLD_KEY) if encrypted else None)
    await clinic.start()
    assert await clinic.finish() == RESULT
    async with clinic.coordinator:
        for _ in range(2):
            assert await clinic.admit("a1", patient="private Bo") == "private bed of private Bo"
        with pytest.raises(IdempotencyKeyConflict):
            await clinic.admit("a1", patient="private Cy")
        await clinic.sagas.send("a1", "consent", "private yes")
        assert "private Bo" in await clinic.sagas.handle("a1").result()
    assert clinic.calls == ["examine", "admit", "examine"]
    values = stored_values(tmp_path)
    fingerprints = [split_attachment(value)[1] for value in values if isinstance(value, bytes)]
    assert ("private" in repr(values)) is not encrypted
    assert ("private" in repr(fingerprints)) is not encrypted


@pytest.mark.parametrize("before", [(), (OLD_KEY,)], ids=["no codec", "old key"])
async def test_saga_continues_after_key_is_introduced(tmp_path, before):
    await Clinic(tmp_path, aes_codec(*before) if before else None).start()
    clinic = Clinic(tmp_path, aes_codec(NEW_KEY, OLD_KEY))
    assert await clinic.finish() == RESULT
    assert clinic.calls == []
    assert "private yes" not in repr(stored_values(tmp_path))


@pytest.mark.parametrize("keys", [(), (WRONG_KEY,), (NEW_KEY,)], ids=["none", "wrong", "unknown"])
async def test_process_without_key_leaves_saga_and_key_alone(tmp_path, caplog, keys):
    owner = Clinic(tmp_path, aes_codec(OLD_KEY))
    await owner.start()
    async with owner.coordinator:
        await owner.admit("a1", patient="private Bo")
    other = Clinic(tmp_path, aes_codec(*keys) if keys else None)
    async with other.coordinator:
        await until_logged(caplog, "is encoded, and this process has no payload codec")
        with pytest.raises(PayloadCodecError):
            await other.sagas.send("t1", "consent", "private no")
        with pytest.raises(PayloadCodecError):
            await other.treat.with_id("t1").start("private Cy")
        with pytest.raises(PayloadCodecError, match="'a1' has committed"):
            await other.admit("a1", patient="private Bo")
    assert other.calls == []
    assert await owner.finish() == RESULT


async def test_failing_codec_stores_nothing_and_saga_resumes_when_it_recovers(tmp_path, caplog):
    codec = FlakyCodec()
    clinic = Clinic(tmp_path, codec)
    await clinic.start()

    @clinic.coordinator.transactional(idempotency_key=lambda: "note", record_result=True)
    async def note() -> str:
        return "private note"

    codec.broken = True
    async with clinic.coordinator, asyncio.timeout(30):
        with pytest.raises(PayloadCodecError):
            await clinic.treat.with_id("t2").start("private Bo")
        with pytest.raises(TransactionAborted, match="failed to encode"):
            await note()
        await until_logged(caplog, "cannot continue in this process")
        codec.broken = False
        await until(lambda: clinic.sagas._runtime.engine().drivers)
        assert await clinic.sagas._runtime.engine().journal.find_saga("t2") is None
    assert await clinic.finish() == RESULT
    assert "raised OSError" in caplog.text and "key material" not in caplog.text
    assert "private" not in repr(stored_values(tmp_path))


async def test_saga_forgotten_without_key_keeps_its_state_and_digest(tmp_path):
    clinic = Clinic(tmp_path, aes_codec(OLD_KEY))
    await clinic.start()
    await clinic.finish()
    async with Clinic(tmp_path).coordinator as keyless:
        assert (
            await keyless._require_engine().log.forget_sagas(
                9, ended_before_ms=2**60, keep=build_tombstone
            )
            == 1
        )
    async with clinic.coordinator:
        with pytest.raises(TransactionError, match="give a new saga a new id"):
            await clinic.treat.with_id("t1").start("private Bo")
        handle = await clinic.treat.with_id("t1").start("private Ann")
        assert await handle.status() == "COMPLETED"
    for later in (Clinic(tmp_path), Clinic(tmp_path, aes_codec(NEW_KEY))):
        async with later.coordinator:
            with pytest.raises(PayloadCodecError, match="cannot be compared"):
                await later.treat.with_id("t1").start("private Bo")
            assert await later.sagas.handle("t1").status() == "COMPLETED"


async def test_idempotency_key_with_other_arguments_raises_after_key_rotation(tmp_path):
    def define(clinic):
        @clinic.coordinator.transactional(idempotency_key=lambda cents: "payout")
        async def pay(cents: int) -> None: ...

        return pay

    first, later = Clinic(tmp_path, aes_codec(OLD_KEY)), Clinic(tmp_path, aes_codec(NEW_KEY))
    async with first.coordinator:
        await define(first)(100)
    async with later.coordinator:
        with pytest.raises(PayloadCodecError, match="'payout' has committed"):
            await define(later)(999)


async def test_context_variables_and_child_sagas_are_encoded(tmp_path):
    clinic, ward = Clinic(tmp_path, aes_codec(OLD_KEY)), ContextVar("ward")
    sagas = clinic.sagas
    sagas.context_variable(ward, str)

    @sagas.saga
    async def locate() -> str:
        return ward.get()

    @sagas.step(harmless=True)
    async def call_child() -> str:
        return await locate.with_id(sagas.idempotency_key())()

    @sagas.saga
    async def visit() -> str:
        return await call_child()

    ward.set("private ward")
    async with clinic.coordinator, asyncio.timeout(30):
        assert await visit.with_id("v1")() == "private ward"
    assert "private" not in repr(stored_values(tmp_path))


def test_commands_decode_only_with_configured_codec(tmp_path, capsys, monkeypatch):
    clinic = Clinic(tmp_path, aes_codec(OLD_KEY))
    asyncio.run(clinic.start())
    (tmp_path / "clinic_keys.py").write_text(EXAMPLE)
    monkeypatch.setenv("PAYLOAD_KEYS", OLD_KEY)
    monkeypatch.setattr(sys, "path", list(sys.path))
    config = tmp_path / "syncpoint.toml"
    config.write_text('cluster = "clinic"\nlog = "sqlite:///log.db"\n')

    def sagas(*arguments):
        return main(["sagas", *arguments, "--config", str(config)]), "".join(capsys.readouterr())

    for command in (["show", "t1"], ["list"], ["list", "--json"]):
        code, output = sagas(*command)
        assert code == 0 and "encoded" in output and "RUNNING" in output
    assert json.loads(sagas("show", "t1", "--json")[1])["encoded"] is True
    code, output = sagas("cancel", "t1", "--reason", "test")
    assert code != 0 and "payload_codec" in output

    config.write_text(config.read_text() + 'payload_codec = "clinic_keys:codec"\n')
    assert "private diagnosis" in sagas("show", "t1")[1]
    assert sagas("send", "t1", "consent", "private yes")[0] == 0
    export = tmp_path / "sagas.jsonl"
    assert sagas("export", str(export))[0] == 0
    report = asyncio.run(check_replay(clinic.coordinator, export))
    assert (report.checked, list(report.problems)) == (1, [])
    keyless = asyncio.run(check_replay(Clinic(tmp_path).coordinator, export))
    assert "is encoded" in str(keyless.problems[0])
    assert "private" not in repr(stored_values(tmp_path))


@pytest.mark.parametrize(
    ("line", "message"),
    [
        ('payload_codec = "encryption"', "shop.encryption:codec"),
        ('payload_codec = ""', "payload_codec is ''"),
        ('payload_codec = "no_such_module:codec"', "ModuleNotFoundError"),
        ('payload_codec = "json:JSONEncoder"', "give an instance"),
        ('[settings]\npayload_codec = "a:b"', "above the first"),
    ],
)
def test_config_rejects_unusable_codec(tmp_path, monkeypatch, line, message):
    monkeypatch.setattr(sys, "path", list(sys.path))
    config = tmp_path / "syncpoint.toml"
    config.write_text(f'cluster = "clinic"\nlog = "memory:"\n{line}\n')
    with pytest.raises(ConfigurationError, match=message):
        Coordinator.from_config(config)
