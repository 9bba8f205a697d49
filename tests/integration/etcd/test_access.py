"""Access control in etcd: TLS, client certificates, users, tokens and prefix permissions."""

from __future__ import annotations

import asyncio
import base64
import logging
import socket
import struct
from collections.abc import Iterator
from pathlib import Path
from typing import Any, NamedTuple

import pytest
import trustme

from syncpoint import Coordinator
from syncpoint.coordinator.config import Settings
from syncpoint.coordinator.embedded.etcd import CURRENT, OLD, QUICK, EmbeddedEtcd
from syncpoint.coordinator.errors import ConfigurationError, LogUnavailable
from syncpoint.coordinator.log.etcd import EtcdLog, compaction
from syncpoint.coordinator.participant import Finding, Level
from syncpoint.coordinator.stores.etcd import endpoint
from syncpoint.coordinator.stores.etcd.messages import RESTORE_COUNTER_SLACK, EtcdURL
from syncpoint.coordinator.stores.operations import Get, KVTransaction, Put
from syncpoint.testing import FAST_SETTINGS, Memory
from tests.support.held_clock import clock_held
from tests.support.marks import long
from tests.support.servers.etcd import administer, connected, get_open_error
from tests.support.waiting import PATIENCE


class Files(NamedTuple):
    """PEM files: two CAs, and the server and client certificates that the first one issued."""

    ca: Path
    stranger: Path
    server: Path
    client: Path


@pytest.fixture(scope="module")
def files(tmp_path_factory: pytest.TempPathFactory) -> Files:
    directory = tmp_path_factory.mktemp("certificates")
    files = Files(*(directory / name for name in Files._fields))
    authority = trustme.CA()
    authority.cert_pem.write_to_path(str(files.ca))
    trustme.CA().cert_pem.write_to_path(str(files.stranger))
    for path, issued in (
        (files.server, authority.issue_cert("127.0.0.1")),
        (files.client, authority.issue_cert("app", common_name="app")),
    ):
        issued.private_key_and_cert_chain_pem.write_to_path(str(path))
    return files


@pytest.fixture(scope="module", params=[long(CURRENT), OLD])
def secured(files: Files, request: pytest.FixtureRequest) -> Iterator[EmbeddedEtcd]:
    """Run a server that requires TLS and client certificates."""
    settings = {
        **QUICK,
        "cert-file": str(files.server),
        "key-file": str(files.server),
        "trusted-ca-file": str(files.ca),
        "client-cert-auth": "true",
    }
    with EmbeddedEtcd(1, settings, version=request.param) as etcd:
        yield etcd


class TestTLS:
    async def test_valid_certificates_work(self, secured: EmbeddedEtcd, files: Files) -> None:
        url = f"{secured.url('shop')}?ca={files.ca}&cert={files.client}"
        async with connected(url) as client:
            done = await client.perform(KVTransaction(then=(Put(b"shop/a", b"1"), Get(b"shop/a"))))
            assert done.results[1].pairs[0].value == b"1"

    def test_tls_errors_name_the_fix(self, secured: EmbeddedEtcd, files: Files) -> None:
        url = secured.url("shop")
        query = f"?ca={files.ca}&cert={files.client}"
        by_name = url.replace("127.0.0.1", "localhost")
        for wrong, expected in {
            url: "set ca in the URL to",
            f"{url}?ca={files.stranger}&cert={files.client}": "set ca in the URL to",
            f"{by_name}{query}": "that the server's certificate is valid for",
            f"{url}?ca={files.ca}": "set cert and key in the URL to a client certificate",
            f"{url}?ca=/nowhere": "ca in the URL of etcd names /nowhere, which cannot be used",
            f"{url}?cert={files.ca}": f"names {files.ca}, which cannot be used",
        }.items():
            error = get_open_error(wrong)
            assert error.startswith("ConfigurationError: ") and expected in error
        plain = url.replace("etcds://", "etcd://")
        assert "as a server with TLS (etcds://) does" in get_open_error(plain)


def test_tls_with_plaintext_server_fails(etcd: EmbeddedEtcd) -> None:
    error = get_open_error(etcd.url("shop").replace("etcd://", "etcds://"))
    assert "TLS" in error


@pytest.mark.parametrize(("scheme", "other"), [("etcd", "with TLS"), ("etcds", "without TLS")])
async def test_reset_names_tls_even_after_a_later_timeout(scheme: str, other: str) -> None:
    loop = asyncio.get_running_loop()
    with socket.create_server(("127.0.0.1", 0)) as server, clock_held():
        server.setblocking(False)
        address = f"127.0.0.1:{server.getsockname()[1]}"
        url = EtcdURL.parse(f"{scheme}://{address}/shop")
        member = endpoint.EtcdEndpoint(address, url, endpoint.tls_context(url), lambda status: None)
        connecting = asyncio.create_task(member.connect(loop.time() + PATIENCE))
        with (await loop.sock_accept(server))[0] as accepted:
            await loop.sock_recv(accepted, 1)
            accepted.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
        with pytest.raises(LogUnavailable, match=f"as a server {other}"):
            await connecting
        with pytest.raises(LogUnavailable, match=f"in time .*as a server {other}"):
            await member.connect(loop.time())
        member.close()


@pytest.fixture(scope="module", params=[long(CURRENT), OLD])
def guarded(request: pytest.FixtureRequest) -> Iterator[EmbeddedEtcd]:
    """A server where `app` may write below shop/, `reader` read there; tokens live for a second."""
    settings = {**QUICK, "auth-token-ttl": "1", "bcrypt-cost": "4"}
    with EmbeddedEtcd(1, settings, version=request.param) as etcd:
        node = etcd[0]
        below = {"key": _encoded("shop/"), "range_end": _encoded("shop0")}
        for user, permission in (("root", None), ("app", "READWRITE"), ("reader", "READ")):
            administer(node, "auth/user/add", name=user, password="p@ss/word")
            administer(node, "auth/role/add", name=user)
            administer(node, "auth/user/grant", user=user, role=user)
            if permission:
                administer(
                    node, "auth/role/grant", name=user, perm={"permType": permission, **below}
                )
        administer(node, "auth/enable")
        yield etcd


def _encoded(key: str) -> str:
    return base64.b64encode(key.encode()).decode()


def as_user(etcd: EmbeddedEtcd, login: str, prefix: str = "shop") -> str:
    return etcd.url(prefix).replace("etcd://", f"etcd://{login}@")


class TestUsers:
    async def test_expired_token_is_renewed(self, guarded: EmbeddedEtcd) -> None:
        async with connected(as_user(guarded, "app:p%40ss%2Fword")) as client:
            (member,) = client._members
            first = member._token
            async with asyncio.timeout(PATIENCE):
                while member._token == first:
                    # timing: the server's TTL must pass, and each use of the token extends it
                    await asyncio.sleep(2.1)
                    done = await client.perform(KVTransaction(then=(Put(b"shop/a", b"1"),)))
                    assert done.succeeded
                    await client.get(Get(b"shop/a"))
            await asyncio.to_thread(guarded.kill)
            await asyncio.to_thread(guarded.start)  # which knows none of the tokens
            assert (await client.get(Get(b"shop/a"), seconds=PATIENCE)).count == 1

    async def test_slow_login_is_not_restarted(
        self, guarded: EmbeddedEtcd, monkeypatch: pytest.MonkeyPatch
    ) -> None:
        monkeypatch.setattr(endpoint, "_CONNECT_SECONDS", 60.0)
        authenticate = endpoint.EtcdEndpoint._authenticate
        started, may_end = asyncio.Semaphore(0), asyncio.Event()

        async def slowly(self: endpoint.EtcdEndpoint, *arguments: Any) -> str:
            started.release()
            await may_end.wait()
            return await authenticate(self, *arguments)

        async with connected(as_user(guarded, "app:p%40ss%2Fword")) as client:
            (only,) = client._members
            only.close()
            monkeypatch.setattr(endpoint.EtcdEndpoint, "_authenticate", slowly)
            while started.locked():
                with pytest.raises(LogUnavailable, match="no connection in time"):
                    await client.get(Get(b"shop/a"), seconds=0.2)
            may_end.set()
            assert (await client.get(Get(b"shop/a"), seconds=60)).count <= 1
            await started.acquire()
            assert started.locked(), "it was begun again"

    async def test_keys_outside_prefix_are_denied(self, guarded: EmbeddedEtcd) -> None:
        async with connected(as_user(guarded, "app:p%40ss%2Fword")) as client:
            with pytest.raises(ConfigurationError, match="permission denied"):
                await client.perform(KVTransaction(then=(Put(b"other/a", b"1"),)))

    def test_auth_errors_name_the_fix(self, guarded: EmbeddedEtcd) -> None:
        for wrong, expected in {
            guarded.url("shop"): "write user:password@ before the endpoints",
            as_user(guarded, "app:secret"): "correct user:password@ in its URL",
            as_user(guarded, "nobody:secret"): "correct user:password@ in its URL",
            as_user(guarded, "app:p%40ss%2Fword", "shopping"): "--prefix=true readwrite shopping/",
            as_user(guarded, "reader:p%40ss%2Fword"): "--prefix=true readwrite shop/",
        }.items():
            error = get_open_error(wrong)
            assert error.startswith("ConfigurationError: ") and expected in error
            assert "secret" not in error

    async def test_credentials_work_with_auth_disabled(self, etcd: EmbeddedEtcd) -> None:
        async with connected(as_user(etcd, "app:any")) as client:
            assert (await client.get(Get(b"shop/a"))).count == 0


APP = "app:p%40ss%2Fword"


def hide_status(monkeypatch: pytest.MonkeyPatch) -> None:
    """Simulate versions that report their status only to root, by calling a root-only method."""
    monkeypatch.setattr(endpoint, "_STATUS", b"/etcdserverpb.Maintenance/Hash")


@pytest.fixture
def no_status(monkeypatch: pytest.MonkeyPatch) -> None:
    hide_status(monkeypatch)


async def run_check(url: str) -> dict[str, Finding]:
    findings = (await EtcdLog(EtcdURL.parse(url)).check(Settings())).findings
    return {finding.subject: finding for finding in findings}


class TestWithoutRoot:
    """A user who may do nothing but read and write the log's keys."""

    async def test_hidden_status_is_read_from_http_pages(
        self, guarded: EmbeddedEtcd, monkeypatch: pytest.MonkeyPatch
    ) -> None:
        async with connected(as_user(guarded, APP.replace("app", "root"))) as client:
            (reported,) = await client.status()
        hide_status(monkeypatch)
        async with connected(as_user(guarded, APP)) as client:
            (scraped,) = await client.status()
        assert scraped.only_root and not reported.only_root
        for name in ("version", "cluster", "member", "term"):
            assert getattr(scraped, name) == getattr(reported, name), name
        assert (
            scraped.size
            and reported.restore_counter is not None
            and scraped.restore_counter is not None
        )
        assert abs(scraped.restore_counter - reported.restore_counter) < RESTORE_COUNTER_SLACK

    @pytest.mark.usefixtures("no_status")
    async def test_coordinator_reconnects_without_status(self, guarded: EmbeddedEtcd) -> None:
        url, a, b = as_user(guarded, APP, "shop/service"), Memory("a"), Memory("b")
        async with Coordinator(
            url, cluster="shop", participants=[a, b], settings=FAST_SETTINGS
        ) as coordinator:
            for number in range(2):
                async with coordinator.transaction():
                    await a.put("x", number)
                    await b.put("x", number)
                for member in coordinator._log._client._members:
                    member.close()
        assert a.committed == b.committed == {"x": 1}
        findings = await run_check(url)
        assert "only to root" in findings["status"].message
        assert all(finding.level is not Level.MUST_CHANGE for finding in findings.values())

    @pytest.mark.usefixtures("no_status")
    async def test_missing_status_and_metrics_are_reported(
        self,
        guarded: EmbeddedEtcd,
        monkeypatch: pytest.MonkeyPatch,
        caplog: pytest.LogCaptureFixture,
    ) -> None:
        async def none(*_: object, **__: object) -> None:
            return None

        monkeypatch.setattr(endpoint, "read_metrics", none)
        url = as_user(guarded, APP, "shop/hidden")
        for _ in range(2):  # create, then reopen
            log = EtcdLog(EtcdURL.parse(url))
            await log.open()
            await log.close()
        assert caplog.text.count("may not notice that etcd was restored") == 2
        findings = await run_check(url)
        assert findings["status"].level is findings["space"].level is Level.NOTE
        assert "upgrade it" in findings["status"].fix
        monkeypatch.undo()  # etcd is upgraded, and the log is the same
        await log.open()
        await log.close()
        assert "restored from a snapshot" not in (await run_check(url))["log"].message

    async def test_denied_compaction_is_reported(
        self,
        guarded: EmbeddedEtcd,
        monkeypatch: pytest.MonkeyPatch,
        caplog: pytest.LogCaptureFixture,
    ) -> None:
        """Since 2026, only root may compact."""
        monkeypatch.setattr(compaction, "HISTORY_SECONDS", 0)
        monkeypatch.setattr(compaction, "AUTO_COMPACTION_TIMEOUT", 0)
        caplog.set_level(logging.WARNING, "syncpoint.log")
        url = as_user(guarded, APP, "shop/grows")
        log = EtcdLog(EtcdURL.parse(url))
        await log.open()
        for _ in range(4):
            await log.forget(1)
        await log.close()
        may_compact = guarded.version == OLD
        assert ("--auto-compaction-retention" in caplog.text) is not may_compact
        assert ("former values" in await run_check(url)) is not may_compact
