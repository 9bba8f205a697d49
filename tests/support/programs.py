"""Has the programs of all servers that tests start, before the first test wants one.

`python -m tests.support.programs`. Some are downloaded or built, once on a machine, which may take
minutes. What cannot be had is told here, and by each test that needs it.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from concurrent.futures import ThreadPoolExecutor
from functools import partial

from syncpoint.coordinator.embedded.etcd import EmbeddedEtcd
from syncpoint.coordinator.embedded.etcd_binary import OLD, find_etcdctl
from syncpoint.coordinator.errors import one_line
from syncpoint.participants.kafka.embedded import Brokers
from syncpoint.participants.postgres.binaries import find_binaries
from tests.released.dependencies import install_dependencies
from tests.released.versions import COMMITS
from tests.support import pgbouncer
from tests.support.consul import EmbeddedConsul
from tests.support.reverse_proxies import Caddy, Nginx
from tests.support.zookeeper import EmbeddedZooKeeper

WANTED: Mapping[str, Callable[[], object]] = {
    "etcd": EmbeddedEtcd().prepare,
    "the oldest etcd": EmbeddedEtcd(version=OLD).prepare,
    "etcdctl": find_etcdctl,
    "Consul": EmbeddedConsul().prepare,
    "ZooKeeper": EmbeddedZooKeeper().prepare,
    "Kafka": Brokers().prepare,
    "pgbouncer": pgbouncer.find_program,
    "nginx": Nginx("").prepare,
    "Caddy": Caddy("").prepare,
    "PostgreSQL 13": partial(find_binaries, 13),
    "PostgreSQL 15": partial(find_binaries, 15),
    "PostgreSQL 18": partial(find_binaries, 18),
    **{
        f"the dependencies of release {release.name}": partial(install_dependencies, release)
        for release in COMMITS
    },
}


def main() -> None:
    """Make them side by side."""
    with ThreadPoolExecutor(len(WANTED)) as threads:
        making = {name: threads.submit(make) for name, make in WANTED.items()}
    for name, made in making.items():
        if error := made.exception():
            print(f"{name} cannot be had: {one_line(error)}")


if __name__ == "__main__":
    main()
