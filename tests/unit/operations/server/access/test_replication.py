"""Replicas share tokens and logouts through the decision log, which cannot grant access."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from contextlib import suppress
from pathlib import Path

import pytest

from syncpoint._operations.server.access import replication
from syncpoint._operations.server.access.replication import synchronize
from syncpoint._operations.server.access.state_dir import StateDirectory
from syncpoint._operations.server.access.tokens import Role
from syncpoint.coordinator.config import ServerConfig
from syncpoint.coordinator.errors import ConfigurationError
from syncpoint.coordinator.log.memory import MemoryLog
from syncpoint.coordinator.log.registers import RegisterSpace
from tests.support.operations.server_app import TERMINAL, ServerHarness
from tests.support.virtual_time import virtual_clock

pytestmark = virtual_clock

SECRET = "a secret of more than thirty-two characters"


@pytest.fixture
async def log() -> AsyncIterator[MemoryLog]:
    opened = MemoryLog()
    await opened.open()
    yield opened
    await opened.close()


@pytest.fixture
def directories(tmp_path: Path) -> list[StateDirectory]:
    created = [StateDirectory(tmp_path / name) for name in ("one", "two")]
    for directory in created:
        directory.create()
    return created


async def synchronize_all(directories: list[StateDirectory], log: MemoryLog) -> None:
    for directory in directories * 2:
        await synchronize(directory, log, SECRET)


async def test_token_file_changes_reach_the_other_replica(directories, log: MemoryLog) -> None:
    one, two = directories
    token, text = one.create_token(TERMINAL, "ann", Role.OPERATOR, 1)
    await synchronize_all(directories, log)
    assert two.tokens.find(text) == token
    stored = await RegisterSpace(log, replication.SPACE).read(replication.NAME)
    assert text[-64:] not in stored.text and SECRET not in stored.text
    two.tokens.revoke("ann")
    await synchronize_all(directories, log)
    assert one.tokens.all() == two.tokens.all() == []


async def test_revocation_survives_a_restore_of_the_log(directories, log: MemoryLog) -> None:
    one, two = directories
    one.create_token(TERMINAL, "ann", Role.OPERATOR, 1)
    await synchronize_all(directories, log)
    registers = RegisterSpace(log, replication.SPACE)
    backup = await registers.read(replication.NAME)
    one.tokens.revoke("ann")
    await synchronize_all(directories, log)
    current = await registers.read(replication.NAME)
    await registers.compare_and_set(replication.NAME, backup.text, current)
    assert (await synchronize(two, log, SECRET)).tokens == ()
    assert two.tokens.all() == []


async def test_deleted_token_file_revokes_nothing(directories, log: MemoryLog) -> None:
    one, two = directories
    token, _ = one.create_token(TERMINAL, "ann", Role.OPERATOR, 1)
    await synchronize_all(directories, log)
    two.tokens.path.unlink()
    await synchronize_all(directories, log)
    assert one.tokens.all() == two.tokens.all() == [token]


async def test_token_without_valid_signature_is_ignored(directories, log: MemoryLog) -> None:
    one, two = directories
    one.create_token(TERMINAL, "ann", Role.READER, 1)
    await synchronize(one, log, "another secret")
    await synchronize(two, log, SECRET)
    assert two.tokens.all() == []
    await synchronize(one, log, SECRET)
    registers = RegisterSpace(log, replication.SPACE)
    stored = await registers.read(replication.NAME)
    await registers.compare_and_set(
        replication.NAME, stored.text.replace("reader", "admin"), stored
    )
    await synchronize(two, log, SECRET)
    assert two.tokens.all() == []


async def test_logout_with_a_path_as_its_id_is_rejected(directories, log: MemoryLog) -> None:
    text = '{"logouts": {"../tokens.json": 8000000000000}}'
    await RegisterSpace(log, replication.SPACE).compare_and_set(replication.NAME, text, None)
    with pytest.raises(ConfigurationError, match="cannot be read"):
        await synchronize(directories[0], log, SECRET)


async def test_known_token_and_session_work_in_a_log_outage(log: MemoryLog, tmp_path: Path) -> None:
    one = StateDirectory(tmp_path / "one")
    _, text = one.create_token(TERMINAL, "ann", Role.READER, 1)
    server = ServerHarness(tmp_path, shared_secret=SECRET)
    replicating = asyncio.create_task(server.authenticator.replicate(lambda: log))
    await synchronize(one, log, SECRET)
    await asyncio.sleep(0)
    async with server.client(text) as client, server.client() as browser:
        assert (await client.get("/api/v1/overview")).status_code == 200
        await log.close()
        assert (await browser.post("/login", data={"token": text})).status_code == 200
        for path in ("/", "/audit"):
            assert (await browser.get(path)).status_code == 200
        assert (await client.get("/api/v1/overview")).status_code == 200
    replicating.cancel()
    with suppress(asyncio.CancelledError):
        await replicating


@pytest.mark.parametrize("is_proxied", [False, True])
async def test_only_scrapes_behind_a_proxy_may_use_an_address(is_proxied, tmp_path: Path) -> None:
    server = ServerHarness(
        tmp_path, loopback=False, hosts=("sync.example",), behind_tls_proxy=is_proxied
    )
    async with server.client(server.token(Role.READER)) as client:
        for host, path, is_served in (
            ("10.1.2.3:7979", "/metrics", is_proxied),
            ("[fd00::7]:7979", "/metrics", is_proxied),
            ("10.1.2.3:7979", "/api/v1/overview", False),
            ("other.example", "/metrics", False),
        ):
            response = await client.get(path, headers={"Host": host})
            assert response.status_code == (200 if is_served else 421), (host, path)


def test_shared_secret_must_be_long_and_is_never_shown() -> None:
    with pytest.raises(ConfigurationError, match="has 7 characters") as raised:
        ServerConfig(shared_secret="hunter2").validate()
    config = ServerConfig(shared_secret=f"{SECRET}\n").validate()
    assert config.shared_secret == SECRET
    assert "hunter2" not in str(raised.value) and SECRET not in repr(config)
