"""Clusters of real servers, one for each replicated log backend."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager

import pytest

from syncpoint.coordinator.embedded.etcd import EmbeddedEtcd
from syncpoint.participants.postgres.embedded import EmbeddedServer
from tests.support.servers.consul import EmbeddedConsul
from tests.support.servers.etcd import new_prefix
from tests.support.servers.paxos import EmbeddedDatabases
from tests.support.servers.paxos import new_log as new_paxos_log
from tests.support.servers.postgres import new_log
from tests.support.servers.zookeeper import EmbeddedZooKeeper

Cluster = EmbeddedConsul | EmbeddedDatabases | EmbeddedEtcd | EmbeddedZooKeeper

CLUSTERS: Mapping[str, type[Cluster]] = {
    "paxos": EmbeddedDatabases,
    "etcd": EmbeddedEtcd,
    "zookeeper": EmbeddedZooKeeper,
    "consul": EmbeddedConsul,
}
MEMBERS = 3

POSTGRESQL_STORE = "postgresql"
STORES = (POSTGRESQL_STORE, *CLUSTERS)


@contextmanager
def new_logs(store: str, beside: EmbeddedServer) -> Iterator[Callable[[], str]]:
    """Yield a factory of new log URLs, in a dedicated cluster or in the given PostgreSQL server."""
    if store == POSTGRESQL_STORE:
        yield lambda: new_log(beside)
        return
    with CLUSTERS[store](MEMBERS) as cluster:
        yield lambda: cluster.url(new_prefix())


def shared_log(store: str, request: pytest.FixtureRequest) -> str:
    """Return the URL of a new log in the servers that all tests share."""
    if store == POSTGRESQL_STORE:
        return new_log(request.getfixturevalue("postgres_server"))
    if store == "paxos":
        return new_paxos_log(request.getfixturevalue("paxos"))
    url: str = request.getfixturevalue(store).url(new_prefix())
    return url
