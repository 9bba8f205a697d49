"""Entry point of the benchmark: start the servers, run the parts and print the results."""

from __future__ import annotations

import os
import platform
import secrets
import statistics
import tempfile
import time
from collections.abc import Collection, Iterator, Mapping, Sequence
from contextlib import ExitStack
from functools import partial
from pathlib import Path

from msgspec.structs import replace

from syncpoint._bench.cases import (
    ETCD_NODES,
    GROWTH,
    LOG,
    MAX_KAFKA_CLIENTS,
    POSTGRESQL,
    select_kafka_cases,
    select_transfer_cases,
)
from syncpoint._bench.kafka.benchmark import KafkaBenchmark
from syncpoint._bench.log.benchmark import GROWTH_CLIENTS, GrowthBenchmark, LogBenchmark
from syncpoint._bench.log.processes import PROCESSES, MultiprocessBenchmark
from syncpoint._bench.mysql.benchmark import MySQLBenchmark, start_server
from syncpoint._bench.report import print_results
from syncpoint._bench.sagas.benchmark import SagaBenchmark, select_saga_cases
from syncpoint._bench.stats import BenchPart, BenchResult, LogFactory
from syncpoint._bench.transfers.benchmark import TransferBenchmark
from syncpoint._bench.workload import BenchDatabases, measure_rtt_ms, simulate_network
from syncpoint._console import notify, progress_bar, stderr_console
from syncpoint._demo.environment import run_two_servers, server_version
from syncpoint.coordinator.embedded.etcd import EmbeddedEtcd
from syncpoint.coordinator.embedded.mysql import FLAVORS, EmbeddedMySQL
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
    logs: Mapping[str, LogFactory] | None = None,
    rtt_ms: float = 0.0,
    hot_row: bool = False,
) -> int:
    """Start servers, measure the cases that `only` selects and print the results.

    Besides a file log, this measures the backend that `log` names and each of `logs`, which the
    caller has started. `rtt_ms` is added to every round trip to the two database servers. On
    `KeyboardInterrupt` it prints the results so far and re-raises.
    """
    _check_selection(clients, only)
    interrupted = False
    measured_rtt_ms = None
    parts: list[BenchPart] = []
    with ExitStack() as stack:
        name = tempfile.TemporaryDirectory(prefix="syncpoint-bench-", ignore_cleanup_errors=True)
        directory = Path(stack.enter_context(name))
        machine = _describe_machine(directory)
        logs = {**(logs or {}), **(_start_etcd(stack) if log == "etcd" else {})}
        if set(only) != {LOG} or log == POSTGRESQL:
            databases = _start_databases(stack, max(*clients, GROWTH_CLIENTS))
            machine += f", PostgreSQL {server_version(databases.urls[0])}"
            if rtt_ms:
                databases = stack.enter_context(simulate_network(databases, rtt_ms))
                measured_rtt_ms = measure_rtt_ms(databases.urls[0])
                machine += (
                    f", simulated round trip of {rtt_ms:g} ms ({measured_rtt_ms:.2f} measured)"
                )
            if log == POSTGRESQL:
                logs[POSTGRESQL] = partial(_new_schema, databases.urls[0])
            if any(select_transfer_cases(number, only) for number in clients):
                parts.append(
                    TransferBenchmark(
                        databases, clients, rounds, seconds, only, logs, hot_row=hot_row
                    )
                )
        if LOG in only:
            parts.append(LogBenchmark(rounds, seconds, directory, logs))
        if PROCESSES in only:
            parts.append(MultiprocessBenchmark(databases, rounds, seconds, directory, logs))
        if GROWTH in only:
            parts.append(GrowthBenchmark(databases, rounds, seconds, finished, directory))
        if select_saga_cases(only):
            parts.append(SagaBenchmark(databases, clients, rounds, seconds, only))
        if any(select_kafka_cases(number, only) for number in clients):
            brokers = _prepare_brokers(stack, is_only_part=not parts)
            if brokers is not None:
                parts.append(KafkaBenchmark(databases, brokers, clients, rounds, seconds, only))
        for server in _start_mysql(stack, only):
            machine += f", {server.flavor} {server.query('SELECT version()')[0][0]}"
            parts.append(MySQLBenchmark(databases, server, clients, rounds, seconds, rtt_ms))
        try:
            _run_steps(parts)
        except KeyboardInterrupt:
            interrupted = True
    print_results(_collect_results(parts, rtt_ms, measured_rtt_ms), machine, as_json=as_json)
    if interrupted:
        raise KeyboardInterrupt
    return 0


def _collect_results(
    parts: Sequence[BenchPart], rtt_ms: float, measured_rtt_ms: float | None
) -> list[BenchResult]:
    results = [result for part in parts for result in part.results()]
    if measured_rtt_ms is None:
        return results
    return [replace(result, rtt_ms=rtt_ms, measured_rtt_ms=measured_rtt_ms) for result in results]


def _check_selection(clients: Sequence[int], only: Collection[str]) -> None:
    if {LOG, PROCESSES, GROWTH, *FLAVORS} & set(only) or select_saga_cases(only):
        return
    if any(
        select_transfer_cases(number, only) or select_kafka_cases(number, only)
        for number in clients
    ):
        return
    if any(select_kafka_cases(1, only)):
        raise ConfigurationError(
            f"--only {','.join(only)}: Kafka is measured with up to {MAX_KAFKA_CLIENTS} --clients"
        )
    raise ConfigurationError(
        f"--only {','.join(only)}: with so few clients these bounds have no effect; give more "
        "--clients than the bound"
    )


def _start_databases(stack: ExitStack, clients: int) -> BenchDatabases:
    slots = 2 * clients + 16
    # A saga's three databases and its log share one server.
    settings = {"max_connections": str(3 * clients + 32)}
    servers = stack.enter_context(run_two_servers(slots, settings))
    processes = [server.process_id for server in servers]
    return BenchDatabases(
        tuple(server.create_database("bench") for server in servers),
        tuple(process for process in processes if process is not None),
    )


def _start_etcd(stack: ExitStack) -> Mapping[str, LogFactory]:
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


def _prepare_brokers(stack: ExitStack, *, is_only_part: bool) -> Brokers | None:
    """Check that a broker can start, and stop it again if other parts are measured first.

    If Java or Kafka is missing, print the fix and return None, or raise if `is_only_part`.
    """
    brokers = Brokers()
    stack.callback(brokers.close)
    try:
        brokers.start()
    except ConfigurationError as error:
        if is_only_part:
            raise
        notify(f"Kafka is not measured: {one_line(error)}")
        return None
    if not is_only_part:
        brokers.stop()
    return brokers


def _start_mysql(stack: ExitStack, only: Collection[str]) -> Iterator[EmbeddedMySQL]:
    """Start the selected flavors. Print why one is unavailable, or raise if it is the only part."""
    for flavor in (flavor for flavor in FLAVORS if flavor in only):
        try:
            yield start_server(flavor, stack)
        except ConfigurationError as error:
            if set(only) == {flavor}:
                raise
            notify(f"{flavor} is not measured: {one_line(error)}")


def _run_steps(parts: Sequence[BenchPart]) -> None:
    steps = [step for part in parts for step in part.steps()]
    bar = progress_bar(stderr_console())
    # Redraw only between measurements: a refresh thread would take CPU time from them.
    bar.live.auto_refresh = False
    with bar:
        task = bar.add_task("measuring", total=len(steps))
        for step in steps:
            bar.update(task, description=step.label, refresh=True)
            step.run()
            bar.advance(task)


def _describe_machine(directory: Path) -> str:
    cores = len(os.sched_getaffinity(0)) if hasattr(os, "sched_getaffinity") else os.cpu_count()
    return (
        f"{cores} cores, {platform.system()} {platform.machine()}, "
        f"{_describe_fsync_latency(directory)}, "
        f"{platform.python_implementation()} {platform.python_version()}"
    )


def _describe_fsync_latency(directory: Path) -> str:
    """Measure and format the median fsync latency in the logs' directory."""
    times = []
    with (directory / "probe").open("wb", buffering=0) as file:
        for _ in range(_FSYNCS):
            file.write(_BLOCK)
            started = time.perf_counter()
            os.fsync(file.fileno())
            times.append(time.perf_counter() - started)
    return f"{statistics.median(times) * 1000:.2f} ms per fsync"
