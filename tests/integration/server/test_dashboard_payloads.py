"""The dashboard and the API show no secret, and no encoded payload without its codec."""

from __future__ import annotations

import pytest

from syncpoint import Coordinator
from syncpoint._operations.server.access.tokens import Role
from tests.support.coordinator.encryption import OLD_KEY, aes_codec
from tests.support.operations.server_app import ServerHarness
from tests.support.saga.clinic import Clinic, stored_values
from tests.support.saga.secret_payloads import CLEAR, run_service


@pytest.mark.parametrize("has_codec", [True, False])
async def test_daemon_reads_and_sends_payloads_only_with_codec(tmp_path, has_codec):
    await Clinic(tmp_path, aes_codec(OLD_KEY)).start()
    codec = aes_codec(OLD_KEY) if has_codec else None
    log = f"sqlite:///{tmp_path}/log.db"
    async with Coordinator(log, cluster="clinic", payload_codec=codec) as coordinator:
        server = ServerHarness(tmp_path, coordinator, per_second=1e6)
        browser, api = (
            await server.browser(Role.RESOLVER),
            server.client(server.token(Role.RESOLVER)),
        )
        for response in (await browser.get("/sagas/t1"), await api.get("/api/v1/sagas/t1")):
            assert response.status_code == 200
            assert ("private diagnosis" in response.text) is has_codec
        assert ("payloads are encoded" in (await browser.get("/sagas/t1")).text) is not has_codec
        assert ("payloads are encoded" in (await browser.get("/sagas")).text) is not has_codec
        event = {"event": "consent", "value": "private yes"}
        response = await api.post("/api/v1/sagas/t1/send", json=event)
        assert response.status_code == (200 if has_codec else 409)
        assert ("payload_codec" in response.text) is not has_codec
    assert "private" not in repr(stored_values(tmp_path))


async def test_secrets_are_masked_for_every_role(tmp_path):
    await run_service(tmp_path)
    async with Coordinator(f"sqlite:///{tmp_path}/log.db", cluster="bank") as coordinator:
        server = ServerHarness(tmp_path, coordinator, per_second=1e6)
        for role in Role:
            browser, api = await server.browser(role), server.client(server.token(role))
            for path in ("/sagas/done", "/sagas/failed", "/sagas?ended=true"):
                for response in (await browser.get(path), await api.get(f"/api/v1{path}")):
                    assert response.status_code == 200
                    assert CLEAR not in response.text
        assert "**********" in (await api.get("/api/v1/sagas/done")).text
