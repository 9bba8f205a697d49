"""The Consul client with silent agents, bursts, late responses, ACLs and TLS."""

from __future__ import annotations

import asyncio
import os
import uuid
from contextlib import asynccontextmanager

import httpx
import pytest
import trustme

from syncpoint.coordinator.embedded.process import free_ports
from syncpoint.coordinator.errors import ConfigurationError, LogUnavailable
from syncpoint.coordinator.log.kv.store import is_present
from syncpoint.coordinator.stores.consul.agents import MAX_CONNECTIONS
from syncpoint.coordinator.stores.consul.client import MAX_CONCURRENT_TRANSACTIONS, ConsulStore
from syncpoint.coordinator.stores.consul.keys import ConsulURL
from syncpoint.coordinator.stores.operations import Delete, Get, KVTransaction, Put
from tests.support.proxy import Proxy
from tests.support.servers.consul import EmbeddedConsul
from tests.support.servers.etcd import new_prefix
from tests.support.waiting import PATIENCE

ROOT_TOKEN = str(uuid.uuid4())


@asynccontextmanager
async def connect(url, kind=ConsulStore):
    client = kind(ConsulURL.parse(url), request_seconds=PATIENCE)
    await client.open()
    try:
        yield client
    finally:
        await client.close()


def put(client, name, value=b"1"):
    return KVTransaction(then=(Put(f"{client.url.prefix}/{name}".encode(), value),))


async def get(client, name):
    return (await client.get(Get(f"{client.url.prefix}/{name}".encode()))).pairs


@pytest.mark.parametrize("concurrent", [2, 3 * MAX_CONNECTIONS])
async def test_silent_agent_is_avoided_however_many_requests_it_failed(consul, concurrent):
    async with Proxy(consul[0].port) as silent:
        url = f"consul://127.0.0.1:{silent.port},{consul[0].address}/{new_prefix()}"
        async with connect(url) as client:
            silent.black_hole()
            steps = [put(client, f"key{number}") for number in range(concurrent)]
            attempts = map(client.perform_once, steps)
            results = await asyncio.gather(*attempts, return_exceptions=True)
            assert isinstance(results[0], LogUnavailable)
            for step in steps[:4]:
                assert (await client.perform_once(step)).succeeded


async def test_burst_shares_a_bounded_number_of_connections(consul):
    async with (
        Proxy(consul[0].port) as proxy,
        connect(f"consul://127.0.0.1:{proxy.port}/{new_prefix()}") as client,
    ):
        writes = (client.perform(put(client, f"key{number}")) for number in range(600))
        assert all(result.succeeded for result in await asyncio.gather(*writes))
        assert 1 < len(proxy._links) <= MAX_CONNECTIONS


async def test_burst_completes_early_steps_before_it_starts_late_ones(consul, monkeypatch):
    async with connect(consul.url(new_prefix())) as client:
        attempt, running, counts = client._attempt, [], []

        async def count(step, seconds):
            running.append(step)
            counts.append(len(running))
            try:
                return await attempt(step, seconds)
            finally:
                running.remove(step)

        monkeypatch.setattr(client, "_attempt", count)
        await asyncio.gather(*(client.perform(put(client, f"key{n}")) for n in range(100)))
        assert max(counts) == MAX_CONCURRENT_TRANSACTIONS < 100


async def test_rewriting_an_equal_value_advances_its_revision(consul):
    async with connect(consul.url(new_prefix())) as client:
        revisions = []
        for _ in range(4):
            await client.perform(put(client, "member/a"))
            revisions.append((await get(client, "member/a"))[0].modified)
        assert revisions == sorted(set(revisions))


@pytest.mark.parametrize("name", ["horizon", "member/a"])
async def test_overtaken_response_is_not_a_restore(consul, name):
    has_read, release = asyncio.Event(), asyncio.Event()

    class Delayed(ConsulStore):
        async def _read_snapshot(self, found, seconds):
            seen = await super()._read_snapshot(found, seconds)
            if asyncio.current_task().get_name() == "late":
                has_read.set()
                await release.wait()
            return seen

    async with connect(consul.url(new_prefix()), Delayed) as client:
        await client.perform(put(client, name, b"old"))
        late = asyncio.create_task(get(client, name), name="late")
        await has_read.wait()
        await client.perform(put(client, name, b"new"))
        assert (await get(client, name))[0].value == b"new"
        release.set()
        assert (await late)[0].value == b"old"
        assert (await get(client, name))[0].value == b"new"


class SecuredConsul(EmbeddedConsul):
    """A server that denies by default, and whose HTTPS port demands a client certificate."""

    def __init__(self, directory):
        super().__init__()
        self.directory = directory
        authority = trustme.CA()
        authority.cert_pem.write_to_path(directory / "ca.pem")
        for name, issuer in ("trusted", authority), ("foreign", trustme.CA()):
            certificate = issuer.issue_cert("127.0.0.1")
            certificate.private_key_and_cert_chain_pem.write_to_path(directory / f"{name}.pem")
        (self.https_port,) = free_ports(1)

    def _command(self, server):
        tokens = f'tokens {{ master = "{ROOT_TOKEN}" agent = "{ROOT_TOKEN}" }}'
        settings = [
            f'acl {{ enabled = true default_policy = "deny" {tokens} }}',
            f"ports {{ https = {self.https_port} }} verify_incoming_https = true",
            f'ca_file = "{self.directory}/ca.pem" cert_file = "{self.directory}/trusted.pem"',
            f'key_file = "{self.directory}/trusted.pem"',
        ]
        return [*super()._command(server), *(f"-hcl={setting}" for setting in settings)]

    def put_acl(self, path, **body):
        url, headers = f"http://{self[0].address}/v1/acl/{path}", {"X-Consul-Token": ROOT_TOKEN}
        return httpx.put(url, json=body, headers=headers, timeout=20).raise_for_status().json()

    def grant(self, rules):
        """Return a new policy and the secret of a token that has it."""
        policy = self.put_acl("policy", Name=new_prefix(), Rules=rules)
        return policy, self.put_acl("token", Policies=[{"ID": policy["ID"]}])["SecretID"]

    @property
    def accepts_tokens(self):
        try:
            return bool(self.grant(""))
        except httpx.HTTPError:
            return False

    def _wait_until_ready(self, servers, give_up):
        super()._wait_until_ready(servers, give_up)
        servers[0].wait_until(lambda: self.accepts_tokens, give_up, "Consul's ACL system")


@pytest.fixture(scope="module")
def secured(tmp_path_factory):
    with SecuredConsul(tmp_path_factory.mktemp("consul-tls")) as server:
        yield server


@pytest.mark.parametrize("token", ["none", "unknown", "read-only"])
async def test_denied_token_is_reported_with_the_rule_to_add(secured, token):
    _, read_only = secured.grant('key_prefix "shop" { policy = "read" }')
    login = {"none": "", "unknown": f"{uuid.uuid4()}@", "read-only": f"{read_only}@"}[token]
    with pytest.raises(ConfigurationError, match=r'refused.*key_prefix "shop" { policy = "write'):
        async with connect(f"consul://{login}{secured[0].address}/shop"):
            pass


@pytest.mark.parametrize("denied", ["shop", "shop/record/"])
async def test_keys_that_the_token_may_no_longer_read_are_not_absent(secured, denied):
    rule = 'key_prefix "{}" {{ policy = "{}" }}\n'.format
    policy, token = secured.grant(rule("", "write"))
    async with connect(f"consul://{token}@{secured[0].address}/shop") as client:
        await client.perform(put(client, "record/0123456789"))
        rules = rule("", "write") + rule(denied, "deny")
        secured.put_acl(f"policy/{policy['ID']}", Name=policy["Name"], Rules=rules)
        for read in Get(b"shop/record/0123456789"), Get(b"shop/record/", b"shop/record0"):
            with pytest.raises(ConfigurationError, match="Permission denied"):
                await client.get(read)
        with pytest.raises(ConfigurationError, match="Permission denied"):
            await client.perform(put(client, "record/9876543210"))


@pytest.mark.parametrize(
    ("url", "advice"),
    [
        ("consuls://{https}/shop?ca={ca}", "set cert and key in the URL to a client certificate"),
        (
            "consuls://{https}/shop?ca={ca}&cert={foreign}",
            "set cert and key in the URL to a client certificate",
        ),
        ("consuls://{https}/shop?cert={trusted}", "set ca in the URL to the certificate file"),
        ("consuls://{http}/shop?ca={ca}", "begin the URL with consul://"),
        ("consul://{https}/shop", "begin the URL with consuls://"),
    ],
)
async def test_tls_mismatch_is_a_configuration_error_with_the_fix(secured, url, advice):
    files = {name: secured.directory / f"{name}.pem" for name in ("ca", "trusted", "foreign")}
    url = url.format(https=f"127.0.0.1:{secured.https_port}", http=secured[0].address, **files)
    with pytest.raises(ConfigurationError, match=advice):
        async with connect(url):
            pass


async def test_agent_without_tls_does_not_hide_one_that_accepts_the_certificate(secured):
    agents = f"{secured[0].address},127.0.0.1:{secured.https_port}"
    files = f"ca={secured.directory}/ca.pem&cert={secured.directory}/trusted.pem"
    async with connect(f"consuls://{ROOT_TOKEN}@{agents}/{new_prefix()}?{files}") as client:
        await client.perform(put(client, "key", b"x" * 400_000))
        assert (await get(client, "key"))[0].value == b"x" * 400_000


async def test_write_fails_if_a_key_that_it_compares_and_deletes_is_gone(consul, monkeypatch):
    url = consul.url(new_prefix())
    async with connect(url) as client, connect(url) as other:
        await client.perform(put(client, "guard"))
        key, change = f"{client.url.prefix}/guard".encode(), client._compare_and_write

        async def delete_first(*arguments):
            await other.perform(KVTransaction(then=(Delete(key),)))
            return await change(*arguments)

        monkeypatch.setattr(client, "_compare_and_write", delete_first)
        step = KVTransaction((is_present(key),), (Delete(key), *put(client, "effect").then))
        assert not (await client.perform(step)).succeeded
        assert not await get(client, "effect")


@pytest.mark.parametrize("first", ["write", "read", "write part"])
async def test_gateway_that_starts_to_answer_404_is_avoided(consul, first):
    async def not_found(reader, writer):
        await reader.read(1 << 16)
        writer.write(b"HTTP/1.1 404 Not Found\r\nConnection: close\r\nContent-Length: 0\r\n\r\n")
        writer.close()

    async with (
        await asyncio.start_server(not_found, "127.0.0.1", 0) as gateway,
        Proxy(consul[0].port) as proxy,
        connect(f"consul://127.0.0.1:{proxy.port},{consul[0].address}/{new_prefix()}") as client,
    ):
        await client._write_part("old", b"1", 30)
        client._agents._agents[0].disconnect()
        proxy.lead_to(gateway.sockets[0].getsockname()[1])
        if first == "read":
            assert await client.list_parts() == ["old"]
        elif first == "write part":
            with pytest.raises(LogUnavailable, match="is not Consul"):
                await client._write_part("new", b"1", 30)
        assert (await client.perform(put(client, "key"))).succeeded


@pytest.mark.filterwarnings("ignore:.*fork:DeprecationWarning")
async def test_close_in_a_forked_child_leaves_the_connections_of_the_parent(consul):
    async with connect(consul.url(new_prefix())) as client:
        if not (child := os.fork()):
            try:
                client.close().send(None)
            finally:
                os._exit(0)
        await asyncio.to_thread(os.waitpid, child, 0)
        assert await client.servers()  # not retried
