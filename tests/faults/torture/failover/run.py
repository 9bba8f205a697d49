"""One run of the failover torture: start the servers and clients, inject faults, check."""

from __future__ import annotations

import random
import time
from collections import Counter
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack
from dataclasses import dataclass, field
from pathlib import Path
from typing import get_args

import msgspec

from tests.faults.timing import holds_within_blocking, pace_blocking
from tests.faults.torture.failover.checker import check, check_completion
from tests.faults.torture.failover.faults import (
    FAULTS,
    TAKEOVER_SECONDS,
    Context,
    crash_between_commits,
)
from tests.faults.torture.failover.model import DATABASES, ClientPlan, Effect, Evidence, Kind
from tests.faults.torture.failover.processes import Client
from tests.faults.torture.failover.servers import SERVER_TIMEOUT, Topology
from tests.released import versions
from tests.support.servers.postgres import gids, query

LOSSY_SWITCH = "lossy-switch"
"""The last fault of a run. It loses decisions, so it has its own log and weaker guarantees."""
_ONLY_IN = {"restore-member": "paxos", "restore-leader": "paxos", LOSSY_SWITCH: "separate"}
_EFFECTS = "SELECT position, operation, kind, step, branches, name, token, transaction FROM effect"


def available_faults(setup: str) -> tuple[str, ...]:
    """Return the names of the faults that apply to a set-up."""
    return tuple(name for name in (*FAULTS, LOSSY_SWITCH) if _ONLY_IN.get(name, setup) == setup)


@dataclass(frozen=True, kw_only=True)
class Options:
    """The parameters of a run.

    Attributes:
        seconds: The minimum duration. A run also lasts until every fault has occurred once.
        release: The recorded release on which the clients run, or None for the checkout.
        beside: The recorded release of one more client, which writes while the others read.
        patience: Seconds in which clients must resume after a fault, and all work must end.
    """

    setup: str
    seed: int
    seconds: float
    faults: Sequence[str]
    release: str | None = None
    beside: str | None = None
    patience: float = 120.0


@dataclass
class Result:
    """The violations of a run by check, and counts of its faults and responses."""

    violations: dict[str, list[str]] = field(default_factory=dict)
    faults: Counter[str] = field(default_factory=Counter)
    responses: Counter[tuple[str, str]] = field(default_factory=Counter)


def run(options: Options, directory: Path, report: Callable[[str], None]) -> Result:
    """Run the torture, leaving the logs of the clients and the evidence in `directory`."""
    with Topology(options.setup) as topology:
        topology.start()
        runner = _Runner(options, topology, directory, report)
        if set(options.faults) - {LOSSY_SWITCH}:
            runner.run_lossless_faults()
        if LOSSY_SWITCH in options.faults:
            runner.run_lossy_switch()
        return runner.result


def _fill_session_pools(url: str) -> None:
    """Delay the log briefly, so that clients open all their sessions before the pooler switches.

    A client that opens a session afterwards notices the other server by that alone.
    """
    for _ in range(3):
        query(url, "BEGIN; LOCK TABLE lossy.log; SELECT pg_sleep(0.35); COMMIT")
        pace_blocking(0.1)


class _Runner:
    def __init__(self, options: Options, topology: Topology, directory: Path, report) -> None:
        self.result = Result()
        self._options = options
        self._topology = topology
        self._directory = directory
        self._report = report
        self._release = self._unpack(options.release, "release")
        self._beside = self._unpack(options.beside, "beside")
        self._epoch = time.monotonic()
        self._stalls: list[str] = []

    def _unpack(self, release: str | None, folder: str) -> Path | None:
        if release is None:
            return None
        return versions.unpack_release(versions.HERE / release, self._directory / folder)

    def run_lossless_faults(self) -> None:
        with ExitStack() as stack:
            clients = [
                self._start_client(stack, name, pooled=name != "direct", takes_snapshots=True)
                for name in ("direct", "pooled", "victim")
            ]
            if self._beside is not None:
                clients.insert(-1, self._start_client(stack, "old", pooled=False, on=self._beside))
            self._wait_for_start(clients)
            for number, name in enumerate(self._schedule()):
                draw = random.Random(f"{self._options.seed} fault {number}")
                pace_blocking(draw.uniform(0.2, 1.5))
                began = self._elapsed()
                detail = FAULTS[name](Context(self._topology, clients, draw))
                self._record_fault(name, detail, began)
                self._expect_resumption(clients, f"{name} at {began:.0f} s", ["transfer"])
            self._expect_resumption(clients, "the last fault", get_args(Kind))
            for client in clients:
                client.send("drain")
            self._check("lossless", self._wait_for_completion(clients))

    def run_lossy_switch(self) -> None:
        """Point the pooler at a promoted asynchronous standby that lacks a commit decision.

        Branches may then wait for an operator and clients may stop, but no transfer may be split.
        """
        topology, pair = self._topology, self._topology.log
        for server in topology.databases():
            for gid in gids(server.url()):  # Already reported, and their locks block TRUNCATE.
                query(server.url(), f"ROLLBACK PREPARED '{gid}'")
            query(server.url(), "TRUNCATE effect")
        pair.require_standby("")
        log = topology.log_url(pooled=True, options="schema=lossy")
        with ExitStack() as stack:
            survivor, victim = clients = [
                self._start_client(stack, name, pooled=False, log=log, transfers_only=True)
                for name in ("survivor", "lossy-victim")
            ]
            self._wait_for_start(clients)
            _fill_session_pools(pair.primary.url())
            survivor.send("drain")
            pace_blocking(TAKEOVER_SECONDS / 2)
            began = self._elapsed()
            pair.promote_standby()
            crash_between_commits(victim)
            topology.pooler.redirect(pair.primary.port, pair.standby.port)
            holds_within_blocking(lambda: not self._prepared(), 3 * TAKEOVER_SECONDS)
            survivor.start()  # A restarted process must not presume abort either.
            holds_within_blocking(lambda: not self._prepared(), 2 * TAKEOVER_SECONDS)
            survivor.kill()
            self._record_fault(LOSSY_SWITCH, f"{len(self._prepared())} branches wait", began)
            self._check("lossy", self._collect(clients), ignored=("completion", "resumption"))

    def _schedule(self) -> Iterator[str]:
        """Yield the faults in shuffled rounds. The first round is always complete."""
        draw = random.Random(self._options.seed)
        names = [name for name in self._options.faults if name != LOSSY_SWITCH]
        deadline = time.monotonic() + self._options.seconds
        yield from draw.sample(names, len(names))
        while True:
            for name in draw.sample(names, len(names)):
                if time.monotonic() > deadline:
                    return
                yield name

    def _start_client(
        self, stack: ExitStack, name: str, *, pooled: bool, on: Path | None = None, **overrides
    ) -> Client:
        plan = ClientPlan(
            name=name,
            seed=self._options.seed,
            epoch=self._epoch,
            log=self._topology.log_url(pooled=pooled),
            urls=self._topology.database_urls(pooled=pooled),
            barrier_url=self._topology.ledger.url(),
        )
        plan = msgspec.structs.replace(plan, **overrides)
        client = Client(plan, self._directory, on or self._release)
        stack.callback(client.kill)
        client.start()
        return client

    def _wait_for_start(self, clients: list[Client]) -> None:
        if stalled := self._find_stalled(clients, SERVER_TIMEOUT):
            raise RuntimeError(
                f"client {stalled[0].plan.name} did not start: see {self._directory}"
            )

    def _find_stalled(
        self, clients: list[Client], timeout: float, kinds: Sequence[str] = ("transfer",)
    ) -> list[Client]:
        """Return the clients that exit, or do not commit a new operation of each kind in time."""
        now = self._elapsed()

        def has_resumed(client: Client) -> bool:
            recent = (response for response in client.responses if response.started > now)
            committed = {r.kind for r in recent if r.outcome == "committed"}
            return committed >= client.plan.kinds.intersection(kinds)

        holds_within_blocking(
            lambda: all(has_resumed(c) or not c.is_running for c in clients), timeout
        )
        return [client for client in clients if not (has_resumed(client) and client.is_running)]

    def _expect_resumption(self, clients: list[Client], fault: str, kinds: Sequence[str]) -> None:
        stalled = self._find_stalled(clients, self._options.patience, kinds)
        for client in stalled:
            state = "did not resume" if client.is_running else "exited"
            errors = (response.error for response in reversed(client.responses) if response.error)
            self._stalls.append(
                f"client {client.plan.name} {state} after {fault}; last error: {next(errors, None)}"
            )
            self._report(f"restarting: {self._stalls[-1]}")
            client.start()
        self._find_stalled(stalled, self._options.patience)

    def _wait_for_completion(self, clients: list[Client]) -> Evidence:
        """Return the evidence once no work is left and two reads of the databases agree."""
        deadline = time.monotonic() + self._options.patience
        previous = self._collect(clients)
        while True:
            pace_blocking(1)
            evidence = self._collect(clients)
            is_final = evidence == previous and not any(check_completion(evidence))
            if is_final or time.monotonic() > deadline:
                return evidence
            previous = evidence

    def _prepared(self) -> tuple[str, ...]:
        return tuple(gid for server in self._topology.databases() for gid in gids(server.url()))

    def _collect(self, clients: list[Client]) -> Evidence:
        # In this order, a commit that happens meanwhile cannot appear to be lost.
        responses = tuple(response for client in clients for response in client.responses[:])
        prepared = self._prepared()
        effects = tuple(
            Effect(name, *row)
            for name, server in zip(DATABASES, self._topology.databases(), strict=True)
            for row in query(server.url(), f"{_EFFECTS} ORDER BY position")
        )
        return Evidence(
            responses=responses,
            effects=effects,
            prepared=prepared,
            stalls=tuple(self._stalls),
            has_readers=any(client.plan.takes_snapshots for client in clients),
        )

    def _check(self, phase: str, evidence: Evidence, ignored: Sequence[str] = ()) -> None:
        (self._directory / f"{phase}.json").write_bytes(msgspec.json.encode(evidence))
        self.result.responses.update((r.kind, r.outcome) for r in evidence.responses)
        for name, violations in check(evidence).items():
            if name not in ignored:
                self.result.violations.setdefault(name, []).extend(violations)

    def _record_fault(self, name: str, detail: str, began: float) -> None:
        self.result.faults[name] += 1
        self._report(f"{began:5.1f} to {self._elapsed():5.1f} s  {name}: {detail}")

    def _elapsed(self) -> float:
        return time.monotonic() - self._epoch
