"""Entry point of the benchmark: start the servers, run the parts and print the results."""

from __future__ import annotations

import os
import platform
import secrets
import statistics
import tempfile
import time
from collections.abc import Collection, Mapping, Sequence
from contextlib import ExitStack
from functools import partial
from pathlib import Path

from syncpoint.coordinator.commands.bench.cases import (
    ETCD_NODES,
    GROWTH,
    KAFKA_CLIENTS_MAX,
    LOG,
    POSTGRESQL,
    cases_for,
    kafka_cases_for,
)
from syncpoint.coordinator.commands.bench.growth import CLIENTS as GROWTH_CLIENTS
from syncpoint.coordinator.commands.bench.growth import Growth
from syncpoint.coordinator.commands.bench.kafka_part import KafkaPart
from syncpoint.coordinator.commands.bench.log_alone import LogAlone
from syncpoint.coordinator.commands.bench.results import Result
from syncpoint.coordinator.commands.bench.saga_part import SagaPart, saga_cases_for
from syncpoint.coordinator.commands.bench.side_by_side import PROCESSES, SideBySide
from syncpoint.coordinator.commands.bench.steps import NewLog, Part
from syncpoint.coordinator.commands.bench.tables import print_results
from syncpoint.coordinator.commands.bench.transfers import Transfers
from syncpoint.coordinator.commands.bench.workload import Databases
from syncpoint.coordinator.commands.output import messages, progress_bar
from syncpoint.coordinator.commands.servers import server_version, two_servers
from syncpoint.coordinator.commands.telling import tell
from syncpoint.coordinator.embedded.etcd import EmbeddedEtcd
from syncpoint.coordinator.errors import ConfigurationError, one_line
from syncpoint.participants.kafka.embedded import Brokers

_FSYNCS = 50
_BLOCK = bytes(4096)


def run(
    *,
    clients: Sequence[int],
    rounds: int,
    seconds: float,
    only: Collection[str],
    finished: int,
    as_json: bool,
    log: str = "sqlite",
    logs: Mapping[str, NewLog] | None = None,
) -> int:
    """Start servers, measure the cases that `only` selects and print the results.

    Besides a file log, this measures the backend that `log` names and each of `logs`, which the
    caller has started. On `KeyboardInterrupt` it prints the results so far and re-raises.
    """
    _check(clients, only)
    interrupted = False
    parts: list[Part] = []
    with ExitStack() as stack:
        name = tempfile.TemporaryDirectory(prefix="syncpoint-bench-", ignore_cleanup_errors=True)
        directory = Path(stack.enter_context(name))
        machine = _machine(directory)
        logs = {**(logs or {}), **(_etcd(stack) if log == "etcd" else {})}
        if set(only) != {LOG} or log == POSTGRESQL:
            databases = _databases(stack, max(*clients, GROWTH_CLIENTS))
            machine += f", PostgreSQL {server_version(databases.urls[0])}"
            if log == POSTGRESQL:
                logs[POSTGRESQL] = partial(_new_schema, databases.urls[0])
            if any(cases_for(number, only) for number in clients):
                parts.append(Transfers(databases, clients, rounds, seconds, only, logs))
        if LOG in only:
            parts.append(LogAlone(rounds, seconds, directory, logs))
        if PROCESSES in only:
            parts.append(SideBySide(databases, rounds, seconds, directory, logs))
        if GROWTH in only:
            parts.append(Growth(databases, rounds, seconds, finished, directory))
        if saga_cases_for(only):
            parts.append(SagaPart(databases, clients, rounds, seconds, only))
        if any(kafka_cases_for(number, only) for number in clients):
            brokers = _brokers(stack, is_alone=not parts)
            if brokers is not None:
                parts.append(KafkaPart(databases, brokers, clients, rounds, seconds, only))
        try:
            _measure(parts)
        except KeyboardInterrupt:
            interrupted = True
    all_results: list[Result] = [result for part in parts for result in part.results()]
    print_results(all_results, machine, as_json=as_json)
    if interrupted:
        raise KeyboardInterrupt
    return 0


def _check(clients: Sequence[int], only: Collection[str]) -> None:
    if {LOG, PROCESSES, GROWTH} & set(only) or saga_cases_for(only):
        return
    if any(cases_for(number, only) or kafka_cases_for(number, only) for number in clients):
        return
    if any(kafka_cases_for(1, only)):
        raise ConfigurationError(
            f"--only {','.join(only)}: Kafka is measured with up to {KAFKA_CLIENTS_MAX} --clients"
        )
    raise ConfigurationError(
        f"--only {','.join(only)}: with so few clients these bounds have no effect; give more "
        "--clients than the bound"
    )


def _databases(stack: ExitStack, clients: int) -> Databases:
    slots = 2 * clients + 16
    settings = {"max_connections": str(slots + 16)}
    servers = stack.enter_context(two_servers(slots, settings))
    processes = [server.process_id for server in servers]
    return Databases(
        tuple(server.create_database("bench") for server in servers),
        tuple(process for process in processes if process is not None),
    )


def _etcd(stack: ExitStack) -> Mapping[str, NewLog]:
    """Start etcd clusters of one and three nodes. They are idle while other cases run."""
    servers = {name: EmbeddedEtcd(nodes) for name, nodes in ETCD_NODES.items()}
    return {
        name: partial(_new_prefix, stack.enter_context(cluster))
        for name, cluster in servers.items()
    }


def _new_prefix(cluster: EmbeddedEtcd) -> str:
    return cluster.url(f"bench-{secrets.token_hex(4)}")


def _new_schema(database: str) -> str:
    return f"{database}?schema=bench_{secrets.token_hex(4)}"


def _brokers(stack: ExitStack, *, is_alone: bool) -> Brokers | None:
    """Check that a broker can start, and stop it again if other parts are measured first.

    If Java or Kafka is missing, print the fix and return None, or raise if `is_only_part`.
    """
    brokers = Brokers()
    stack.callback(brokers.close)
    try:
        brokers.start()
    except ConfigurationError as error:
        if is_alone:
            raise
        tell(f"Kafka is not measured: {one_line(error)}")
        return None
    if not is_alone:
        brokers.stop()
    return brokers


def _measure(parts: Sequence[Part]) -> None:
    steps = [step for part in parts for step in part.steps()]
    bar = progress_bar(messages())
    # Redraw only between measurements: a refresh thread would take CPU time from them.
    bar.live.auto_refresh = False
    with bar:
        task = bar.add_task("measuring", total=len(steps))
        for step in steps:
            bar.update(task, description=step.label, refresh=True)
            step.do()
            bar.advance(task)


def _machine(directory: Path) -> str:
    cores = len(os.sched_getaffinity(0)) if hasattr(os, "sched_getaffinity") else os.cpu_count()
    return (
        f"{cores} cores, {platform.system()} {platform.machine()}, {_fsync(directory)}, "
        f"{platform.python_implementation()} {platform.python_version()}"
    )


def _fsync(directory: Path) -> str:
    """Measure and format the median fsync latency in the logs' directory."""
    times = []
    with (directory / "probe").open("wb", buffering=0) as file:
        for _ in range(_FSYNCS):
            file.write(_BLOCK)
            started = time.perf_counter()
            os.fsync(file.fileno())
            times.append(time.perf_counter() - started)
    return f"{statistics.median(times) * 1000:.2f} ms per fsync"
