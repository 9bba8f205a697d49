"""One run: partition the network under the workload of the failover torture, heal it, check."""

from __future__ import annotations

import itertools
import random
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import closing, contextmanager
from pathlib import Path
from typing import get_args

import msgspec

from syncpoint.coordinator.embedded.etcd import EmbeddedEtcd
from syncpoint.participants.postgres.embedded import find_binaries
from tests.faults.partitions.network import Host, Link, Network
from tests.faults.partitions.servers import Cluster
from tests.faults.timing import holds_within_blocking, pace_blocking
from tests.faults.torture.contention.checker import check_contention
from tests.faults.torture.contention.probe import ContentionProbe
from tests.faults.torture.failover.checker import check, check_completion
from tests.faults.torture.failover.model import ClientPlan, Effect, Evidence, Kind
from tests.faults.torture.failover.processes import Client
from tests.faults.torture.failover.run import Result
from tests.support.servers.postgres import gids, query

RECOVERY_TIMEOUT = 150.0
"""Seconds after healing in which clients must resume, and in which all work must end."""
PARTITION_SECONDS = (3.0, 12.0)
"""Shorter and longer than the transaction timeout of the workload."""
LASTING = ("isolate-client", "client-from-database", "client-from-log")
"""The partitions that also occur once while the client holds contended rows and running steps."""
_EFFECTS = "SELECT position, operation, kind, step, branches, name, token, transaction FROM effect"

Sides = tuple[Sequence[Host], Sequence[Host]]


def draw_sides(
    draw: random.Random, clients: list[Host], databases: list[Host], logs: list[Host]
) -> dict[str, Sides]:
    """Return the two groups of hosts that each kind of partition separates."""
    client, database, log = draw.choice(clients), draw.choice(databases), draw.choice(logs)
    hosts = [*clients, *databases, *logs]

    def split(*group: Host) -> Sides:
        return group, [host for host in hosts if host not in group]

    return {
        "client-from-log": ([client], logs),
        "client-from-database": ([client], [database]),
        "isolate-client": split(client),
        "isolate-database": split(database),
        "isolate-log-server": split(log),
        "split": split(client, database, log),
    }


def list_links(sides: Sides, arrow: str) -> tuple[list[Link], str]:
    """Return the links to cut, in one direction or both, and their description."""
    links = list(itertools.product(*sides)) if ">" in arrow else []
    links += itertools.product(*reversed(sides)) if "<" in arrow else []
    left, right = (" ".join(host.name for host in side) for side in sides)
    return links, f"{left} {arrow} {right}"


def run(
    log: str, seed: int, seconds: float, directory: Path, report: Callable[[str], None]
) -> Result:
    """Partition for `seconds`, leaving the logs of the clients and the evidence in `directory`."""
    find_binaries(None)  # Nothing can be downloaded inside the namespaces.
    if log == "etcd":
        EmbeddedEtcd().prepare()
    with Network() as network:
        runner = _Runner(network, Cluster(network, log), seed, directory, report)
        return runner.run(seconds)


class _Runner:
    def __init__(
        self,
        network: Network,
        cluster: Cluster,
        seed: int,
        directory: Path,
        report: Callable[[str], None],
    ) -> None:
        self._result = Result()
        self._report = report
        self._network = network
        self._cluster = cluster
        self._draw = random.Random(seed)
        self._directory = directory
        self._epoch = time.monotonic()
        self._stalls: list[str] = []
        self._clients: dict[Host, Client] = {}
        urls = tuple(database.url() for database in cluster.databases)
        for name in ("alpha", "beta"):
            plan = ClientPlan(
                name=name,
                seed=seed,
                epoch=self._epoch,
                log=cluster.log_url,
                urls=urls,
                barrier_url=urls[1],
                has_contention=True,
            )
            host, client = network.add_host(name), Client(plan, directory, None)
            network.callback(client.kill)
            with host.entered():
                client.start()
            self._clients[host] = client

    def run(self, seconds: float) -> Result:
        result, cluster = self._result, self._cluster
        databases = [database.machine for database in cluster.databases]
        self._expect_commits("the start", ["transfer"])
        deadline = time.monotonic() + seconds
        while not self._stalls and (time.monotonic() < deadline or not result.faults):
            choices = draw_sides(self._draw, list(self._clients), databases, cluster.log_hosts)
            fewest = min(result.faults[name] for name in choices)
            name = self._draw.choice([name for name in choices if result.faults[name] == fewest])
            with self._partitioned(name, choices[name], self._draw.choice(("->", "<-", "<->"))):
                pace_blocking(self._draw.uniform(*PARTITION_SECONDS))
        for name in LASTING:
            if not self._stalls:
                self._partition_under_contention(name)
        if not self._stalls:
            kinds = [kind for kind in get_args(Kind) if kind != "snapshot"]  # no client reads
            self._expect_commits("the last partition", kinds)
        evidence = self._drain()
        (self._directory / "evidence.json").write_bytes(msgspec.json.encode(evidence))
        result.responses.update((r.kind, r.outcome) for r in evidence.responses)
        for name, details in check(evidence).items():
            result.violations.setdefault(name, []).extend(details)
        return result

    @contextmanager
    def _partitioned(self, name: str, sides: Sides, arrow: str) -> Iterator[None]:
        """Drop packets during the block, and then wait until the clients commit again."""
        links, description = list_links(sides, arrow)
        began = self._elapsed()
        self._network.cut(links)
        yield
        dropped, healed = self._network.heal(), self._elapsed()
        self._expect_commits(f"{name} at {began:.0f} s", ["transfer"])
        self._result.faults[name] += 1
        self._report(
            f"{began:5.1f} to {healed:5.1f} s  {name}: {description}; {dropped} packets "
            f"dropped, resumed after {self._elapsed() - healed:.1f} s"
        )

    def _partition_under_contention(self, name: str) -> None:
        cluster = self._cluster
        host, victim = self._draw.choice(list(self._clients.items()))
        servers = {
            "isolate-client": [*(each.machine for each in cluster.databases), *cluster.log_hosts],
            "client-from-database": [cluster.ledger.machine],
            "client-from-log": cluster.log_hosts,
        }
        # The victim must have recovered from the previous partition, to start its work in time.
        self._expect_commits(f"the partition before {name}", ["transfer", "saga"])
        with closing(ContentionProbe(cluster.ledger.url(), victim.name)) as probe:
            probe.prepare(lambda prefix: victim.send(f"hold {prefix}"))
            # In both directions, or the victim's own rollback could free the rows.
            with self._partitioned(name, ([host], servers[name]), "<->"):
                probe.watch()
        self._report(f"  {probe.evidence}")
        (self._directory / f"{name}.json").write_bytes(msgspec.json.encode(probe.evidence))
        for violation, detail in check_contention(probe.evidence):
            self._result.violations.setdefault(violation, []).append(f"{name}: {detail}")

    def _expect_commits(self, event: str, kinds: Sequence[str]) -> None:
        """Record a stall for each client that commits no new operation of each kind in time."""
        now = self._elapsed()

        def find_stalled() -> list[Client]:
            return [
                client
                for client in self._clients.values()
                if not {
                    r.kind for r in client.responses if r.started > now and r.outcome == "committed"
                }.issuperset(kinds)
            ]

        holds_within_blocking(
            lambda: not any(client.is_running for client in find_stalled()), RECOVERY_TIMEOUT
        )
        for client in find_stalled():
            self._stalls.append(f"client {client.plan.name} did not resume after {event}")

    def _drain(self) -> Evidence:
        """Return the evidence once no work is left and two reads of the databases agree."""
        for client in self._clients.values():
            client.send("drain")
        deadline, previous = time.monotonic() + RECOVERY_TIMEOUT, None
        while True:
            evidence = self._collect()
            is_final = evidence == previous and not any(check_completion(evidence))
            if is_final or time.monotonic() > deadline:
                return evidence
            previous = evidence
            pace_blocking(1)

    def _collect(self) -> Evidence:
        # In this order, a commit that happens meanwhile cannot appear to be lost.
        responses = tuple(r for client in self._clients.values() for r in client.responses[:])
        databases = self._cluster.databases
        prepared = tuple(gid for database in databases for gid in gids(database.url()))
        effects = tuple(
            Effect(database.machine.name, *row)
            for database in databases
            for row in query(database.url(), f"{_EFFECTS} ORDER BY position")
        )
        stalls = tuple(self._stalls)
        return Evidence(responses=responses, effects=effects, prepared=prepared, stalls=stalls)

    def _elapsed(self) -> float:
        return time.monotonic() - self._epoch
