"""Commands and the API write a service's data through its payload codec, or refuse."""

from __future__ import annotations

import asyncio

import pytest

from syncpoint import Coordinator
from syncpoint._operations.cli import main
from syncpoint._operations.server.access.tokens import Role
from tests.support.coordinator.encryption import NEW_KEY, OLD_KEY, WRONG_KEY, aes_codec
from tests.support.operations.server_app import ServerHarness
from tests.support.saga.clinic import Clinic, stored_values
from tests.support.waiting import until

START = {"function": "treat", "arguments": {"patient": "private Bob"}, "dry_run": False}


async def post(directory, path, body, *keys):
    """Send a request to a daemon whose codec has these keys, or that has no codec."""
    codec = aes_codec(*keys) if keys else None
    log = f"sqlite:///{directory}/log.db"
    async with Coordinator(log, cluster="clinic", payload_codec=codec) as coordinator:
        server = ServerHarness(directory, coordinator, per_second=1e6)
        return await server.client(server.token(Role.RESOLVER)).post(f"/api/v1{path}", json=body)


async def run_command(directory, *arguments):
    config = directory / "syncpoint.toml"
    config.write_text(f'cluster = "clinic"\nlog = "sqlite:///{directory}/log.db"\n')
    return await asyncio.to_thread(main, ["sagas", *arguments, "--config", str(config)])


async def until_announced(clinic):
    async def has_worker():
        alive = await clinic.coordinator._require_engine().members.alive()
        return any(heartbeat.saga_workers for heartbeat in alive.values())

    await clinic.sagas.list()
    await until(has_worker)


@pytest.mark.parametrize(
    ("keys", "status"),
    [((), 409), ((WRONG_KEY,), 409), ((OLD_KEY,), 200), ((NEW_KEY, OLD_KEY), 200)],
)
async def test_start_needs_the_codec_of_earlier_sagas_without_a_worker(tmp_path, keys, status):
    await Clinic(tmp_path, aes_codec(OLD_KEY)).start()
    response = await post(tmp_path, "/sagas", START, *keys)
    assert response.status_code == status
    assert ("payload_codec" in response.text) == (status == 409)
    assert "private" not in repr(stored_values(tmp_path))


async def test_first_start_needs_the_codec_of_a_live_worker(tmp_path, capsys):
    clinic = Clinic(tmp_path, aes_codec(OLD_KEY))
    async with clinic.coordinator:
        await until_announced(clinic)
        assert await run_command(tmp_path, "start", "treat", '{"patient": "private Bob"}') == 1
        assert "set payload_codec" in capsys.readouterr().err
        assert await run_command(tmp_path, "start", "treat", "--service", "other") == 0
        assert await run_command(tmp_path, "start", "other") == 0
    assert "private" not in repr(stored_values(tmp_path))


async def test_start_is_accepted_once_the_service_has_dropped_its_codec(tmp_path):
    await Clinic(tmp_path, aes_codec(OLD_KEY)).start()
    clinic = Clinic(tmp_path)
    async with clinic.coordinator:
        await until_announced(clinic)
        assert await run_command(tmp_path, "start", "treat", '{"patient": "Bob"}') == 0


async def test_plain_saga_gets_no_plain_data_once_its_service_has_a_codec(tmp_path, capsys):
    await Clinic(tmp_path).start()
    clinic = Clinic(tmp_path, aes_codec(OLD_KEY))
    async with Coordinator(f"sqlite:///{tmp_path}/log.db", cluster="clinic"):
        later = "--id", "t2", "--at", "2h"
        assert await run_command(tmp_path, "start", "treat", '{"patient": "Bob"}', *later) == 0
    async with clinic.coordinator:
        await until_announced(clinic)
        for command in (
            ["send", "t2", "consent", "confidential yes"],
            ["succeed", "t2", "--result", '"confidential"', "--reason", "why"],
        ):
            assert await run_command(tmp_path, *command) == 1
            assert "in plain text: set payload_codec" in capsys.readouterr().err
        for verb, body in (
            ("send", {"event": "consent", "value": "confidential yes"}),
            ("succeed", {"result": "confidential", "reason": "why"}),
        ):
            response = await post(tmp_path, f"/sagas/t2/{verb}", body)
            assert response.status_code == 409 and "in plain text" in response.text
    assert "confidential" not in repr(stored_values(tmp_path))
