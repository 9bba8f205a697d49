"""A log URL with a wrong target or login is rejected immediately, with the fix."""

from __future__ import annotations

import asyncio
import urllib.request
from collections.abc import Callable

import pytest

from syncpoint.coordinator.errors import ConfigurationError
from syncpoint.coordinator.log import open_log
from syncpoint.participants.postgres.embedded import EmbeddedServer
from tests.support.servers.consul import EmbeddedConsul
from tests.support.servers.etcd import new_prefix
from tests.support.servers.paxos import Servers, new_log
from tests.support.servers.postgres import query
from tests.support.servers.zookeeper import EmbeddedZooKeeper

BAD_POSTGRESQL_URLS: dict[str, Callable[[EmbeddedServer], str]] = {
    "correct the user or the password": lambda each: each.url().replace(each.password, "wrong"),
    "write the password": lambda each: each.url().replace(f":{each.password}", ""),
    "create it, or correct": lambda each: each.url("nowhere"),
    "take sslmode out": lambda each: f"{each.url()}?sslmode=require",
}


def assert_open_fails(url: str, match: str) -> None:
    """Assert that opening fails with a matching error that hides the password."""

    async def opened() -> None:
        log, _ = open_log(url)
        await log.open()
        await log.close()

    with pytest.raises(ConfigurationError, match=match) as caught:
        asyncio.run(opened())
    assert "wrong" not in str(caught.value)


@pytest.mark.parametrize("said", list(BAD_POSTGRESQL_URLS))
def test_postgresql_login_error_names_fix(said: str, postgres_server: EmbeddedServer) -> None:
    assert_open_fails(BAD_POSTGRESQL_URLS[said](postgres_server), said)


def test_paxos_login_error_names_fix(paxos: Servers) -> None:
    assert_open_fails(new_log(paxos).replace(paxos[0].password, "wrong"), "correct the user")


def test_foreign_tables_and_keys_are_rejected(
    paxos: Servers, consul: EmbeddedConsul, zookeeper: EmbeddedZooKeeper
) -> None:
    schema = new_prefix()
    for server in paxos:
        tables = f"CREATE TABLE {schema}.log (id int); CREATE TABLE {schema}.acceptor (id int)"
        query(server.url(), f"CREATE SCHEMA {schema}; {tables}")
    assert_open_fails(f"{paxos[0].url()}?schema={schema}", "name another schema")
    hosts = ",".join(server.address for server in paxos)
    login = f"postgres:{paxos[0].password}"
    assert_open_fails(f"paxos://{login}@{hosts}/postgres?schema={schema}", "name another schema")
    url = f"http://{consul[0].address}/v1/kv/{schema}/mine"
    urllib.request.urlopen(urllib.request.Request(url, b"1", method="PUT"), timeout=10).close()
    assert_open_fails(consul.url(schema), "use another location")


def test_paxos_rejects_one_database_under_two_names(paxos: Servers) -> None:
    again = paxos[0].address.replace("127.0.0.1", "localhost")
    assert_open_fails(new_log(paxos).replace(paxos[2].address, again), "name different ones")


def test_port_of_another_program_is_rejected(
    postgres_server: EmbeddedServer, consul: EmbeddedConsul, etcd: object
) -> None:
    assert_open_fails(f"zookeeper://{postgres_server.address}/shop", "is not ZooKeeper")
    endpoint = etcd[0].address  # type: ignore[index]
    assert_open_fails(f"consul://{endpoint}/shop", "is not Consul")


def test_log_opens_in_database_that_defaults_to_read_only(
    postgres_server: EmbeddedServer,
) -> None:
    name = new_prefix()
    url = postgres_server.create_database(name)
    query(postgres_server.url(), f"ALTER DATABASE {name} SET default_transaction_read_only = on")

    async def opened() -> str:
        log, _ = open_log(url)
        identity = await log.open()
        await log.close()
        return identity.id

    assert asyncio.run(opened())
