"""The `kafka` part of `syncpoint bench`, with very short measurements.

The tests check the output, and that results are rejected when a record is lost or duplicated.
"""

from __future__ import annotations

import asyncio
import json
import re
from contextlib import ExitStack
from typing import Any

import pytest
from aiokafka import AIOKafkaProducer

from syncpoint._bench import runner
from syncpoint._bench.kafka import benchmark, cases
from syncpoint._bench.kafka.benchmark import KafkaBenchmark, check_records
from syncpoint._bench.kafka.cases import KAFKA_CASES, BenchTopic, DualWriteBaseline
from syncpoint._bench.workload import BenchDatabases
from syncpoint.coordinator.errors import ConfigurationError, TransactionError
from syncpoint.participants.kafka.embedded import Brokers
from syncpoint.participants.postgres.embedded import EmbeddedServer
from tests.support.bench import SECONDS, bench, databases
from tests.support.frozen_heap import keep_heap_frozen

__all__ = ["databases", "keep_heap_frozen"]


@pytest.fixture
def reuse_test_servers(
    databases: BenchDatabases, broker: Brokers, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Use servers that are already running, to save startup time."""
    monkeypatch.setattr(runner, "_start_databases", lambda stack, clients: databases)
    monkeypatch.setattr(runner, "_prepare_brokers", lambda stack, is_only_part: broker)


@pytest.mark.long
def test_kafka_bench_measures_every_case(
    reuse_test_servers: None, capsys: pytest.CaptureFixture[str]
) -> None:
    assert bench("--json", "--only", "kafka", "--clients", "1,32,64") == 0
    output, errors = capsys.readouterr()
    assert errors == ""
    *rows, bars = [json.loads(line) for line in output.splitlines()]
    assert [(row["clients"], row["case"]) for row in rows] == [
        (clients, name) for clients in (1, 32) for name in KAFKA_CASES
    ]
    for row in rows:
        assert row["per_second"] > 0 and 0 < row["p50_ms"] <= row["p99_ms"]
        assert row["records"] >= row["clients"]
        assert row["baseline"] == "kafka-by-hand" and row["ratio_to_baseline"] > 0
        assert ("late_records" in row) == (row["case"] == "kafka-outbox")
        assert ("log_writes" in row) == (row["case"] != "kafka-by-hand")
    by_name = {(row["case"], row["clients"]): row for row in rows}
    # The decision, plus the transactional id's ownership record, which often shares a write.
    assert 1.0 <= by_name["kafka-prepared", 1]["log_writes"] < 3.0
    target_names = [bar["name"] for bar in bars["bars"]]
    for name in ("kafka-prepared", "kafka-last-resource"):
        assert f"throughput of {name} vs. baseline, 32 clients" in target_names


@pytest.mark.long
def test_kafka_bench_table_shows_selected_case(
    reuse_test_servers: None, capsys: pytest.CaptureFixture[str]
) -> None:
    assert bench("--only", "kafka-last-resource", "--clients", "2") == 0
    output, errors = capsys.readouterr()
    assert errors == ""
    assert all(len(line) <= 100 and line == line.rstrip() for line in output.splitlines())
    assert "Transfers from a database into a topic, 2 clients" in output
    assert re.findall(r"^ (\S+) +\d", output, re.M) == ["kafka-last-resource"]


def without_java(brokers: Brokers) -> Brokers:
    raise ConfigurationError("there is no Java here. Fix: install one")


@pytest.mark.long
def test_kafka_bench_is_skipped_without_java(
    databases: BenchDatabases, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.setattr(Brokers, "start", without_java)
    monkeypatch.setattr(runner, "_start_databases", lambda stack, clients: databases)
    assert bench("--only", "log,kafka", "--json") == 0
    output, errors = capsys.readouterr()
    assert errors == ("syncpoint: Kafka is not measured: there is no Java here. Fix: install one\n")
    assert {json.loads(line)["case"] for line in output.splitlines()} == {"log", "bars"}
    assert bench("--only", "kafka") == 2
    output, errors = capsys.readouterr()
    assert (output, errors.count("\n")) == ("", 1) and "Fix: install one" in errors


def test_broker_is_stopped_during_other_benchmarks(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    calls: list[str] = []
    for method in ("start", "stop", "close"):
        monkeypatch.setattr(Brokers, method, lambda self, method=method: calls.append(method))
    with ExitStack() as stack:
        brokers = runner._prepare_brokers(stack, is_only_part=False)
        assert brokers is not None and calls == ["start", "stop"]
        part = KafkaBenchmark(BenchDatabases(()), brokers, [1], 1, SECONDS, ["kafka"])
        next(part.steps()).run()
        assert calls == ["start", "stop", "start"]
    assert calls[-1] == "close"


def test_kafka_bench_rejects_too_many_clients(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.setattr(EmbeddedServer, "start", lambda self: pytest.fail("a server was started"))
    assert bench("--only", "kafka", "--clients", "33,64") == 2
    assert "Kafka is measured with up to 32 --clients" in capsys.readouterr().err


# Results are rejected when a record is lost or duplicated.


@pytest.mark.parametrize("value", [None, b"0"], ids=["lost", "doubled"])
def test_kafka_bench_detects_lost_or_duplicate_record(
    value: bytes | None,
    reuse_test_servers: None,
    monkeypatch: pytest.MonkeyPatch,
    capsys: pytest.CaptureFixture[str],
) -> None:
    class Wrong(DualWriteBaseline):
        """Loses the record of the second transfer, or repeats that of the first."""

        def _next_value(self) -> bytes:
            found = super()._next_value()
            if self.sent != 2:
                return found
            return value or b"not a number"

    monkeypatch.setitem(KAFKA_CASES, "kafka-by-hand", Wrong)
    assert bench("--only", "kafka-by-hand", "--clients", "2") != 0
    assert "1 transfers have none: the results are invalid" in capsys.readouterr().err


async def _leave_open(topic: BenchTopic) -> Any:
    producer = AIOKafkaProducer(bootstrap_servers=topic.servers, transactional_id="left-open")
    await producer.start()
    await producer.begin_transaction()
    await producer.send_and_wait(topic.name, b"0")
    return producer


def test_kafka_bench_detects_open_transaction(
    broker: Brokers, topic: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(benchmark, "READ_TIMEOUT", 1.5)  # the read never completes
    bench_topic = BenchTopic(broker.bootstrap_servers, topic)
    with asyncio.Runner() as runner:
        producer = runner.run(_leave_open(bench_topic))
        with pytest.raises(TransactionError, match="is blocked by a transaction"):
            check_records(bench_topic.servers, bench_topic.name, 1)
        runner.run(producer.abort_transaction())
        runner.run(producer.stop())


def test_kafka_bench_detects_unpublished_outbox(
    reuse_test_servers: None,
    monkeypatch: pytest.MonkeyPatch,
    capsys: pytest.CaptureFixture[str],
) -> None:
    class Idle(cases.Relay):
        async def once(self) -> int:
            return 0

    monkeypatch.setattr(cases, "PUBLISH_TIMEOUT", 0.2)
    monkeypatch.setattr(cases, "Relay", Idle)
    assert bench("--only", "kafka-outbox", "--clients", "1") != 0
    assert "the relay has published 0 of" in capsys.readouterr().err
