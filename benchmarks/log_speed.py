"""Benchmark each log backend against the SQLite log, one backend at a time.

    python -m benchmarks.log_speed  # decisions alone, and transfers of 32 clients
    python -m benchmarks.log_speed --logs consul,etcd --rounds 1 --seconds 1

Each cluster has three servers that share this machine's cores and disk. Only one runs at a time.
"""

from __future__ import annotations

import argparse
import sys
from contextlib import ExitStack
from functools import partial

from syncpoint._bench import runner
from syncpoint._bench.cases import LOG, POSTGRESQL
from syncpoint._bench.stats import LogFactory
from tests.support.servers.clusters import CLUSTERS, MEMBERS
from tests.support.servers.etcd import new_prefix
from tests.support.servers.paxos import EmbeddedDatabases
from tests.support.servers.zookeeper import EmbeddedZooKeeper

CLIENTS = 32


class BigZooKeeper(EmbeddedZooKeeper):
    flags = ("-Xmx2g",)  # each znode takes 600 bytes, and 100,000 sagas need about 900,000


def start_cluster(name: str, stack: ExitStack) -> LogFactory:
    kinds = {
        **CLUSTERS,
        "paxos": partial(EmbeddedDatabases, settings={"fsync": "on"}),
        "zookeeper": BigZooKeeper,
    }
    cluster = stack.enter_context(kinds[name](MEMBERS))
    return lambda: cluster.url(new_prefix())


def main() -> int:
    parser = argparse.ArgumentParser(prog="python -m benchmarks.log_speed")
    parser.add_argument("--logs", default=",".join((POSTGRESQL, *CLUSTERS)))
    parser.add_argument("--rounds", type=int, default=3)
    parser.add_argument("--seconds", type=float, default=2.0)
    options = parser.parse_args()
    for name in options.logs.split(","):
        with ExitStack() as stack:
            logs = {} if name == POSTGRESQL else {name: start_cluster(name, stack)}
            failed = runner.run(
                clients=[CLIENTS],
                rounds=options.rounds,
                seconds=options.seconds,
                only=["syncpoint-sqlite", LOG],
                finished=1,
                as_json=False,
                log="sqlite" if logs else POSTGRESQL,
                logs=logs,
            )
        if failed:
            return failed
    return 0


if __name__ == "__main__":
    try:
        sys.exit(main())
    except KeyboardInterrupt:
        sys.exit(130)
