"""`syncpoint show ID` for Kafka branches: the brokers' state and the blocked consumers.

A dead service is simulated: a producer starts a transaction under the branch's id and stops,
leaving it open, and the test writes the decision to the log.
"""

from __future__ import annotations

import asyncio
import json
from contextlib import suppress
from pathlib import Path
from typing import Any

import pytest
from aiokafka import AIOKafkaConsumer, AIOKafkaProducer, TopicPartition
from aiokafka.errors import ProducerFenced

from syncpoint._operations.cli import main
from syncpoint.coordinator.coordinator import Coordinator
from syncpoint.coordinator.log.base import Proposal
from syncpoint.coordinator.model import Branch, BranchId, Decision, MemberId, Verdict, Xid
from syncpoint.kafka import Kafka
from syncpoint.participants.kafka.client.cluster import KafkaCluster
from syncpoint.participants.kafka.config import KafkaConnectionConfig
from syncpoint.participants.kafka.diagnostics import show
from syncpoint.participants.kafka.embedded import Brokers
from syncpoint.participants.kafka.resource_manager import NO_TIMEOUT_MS
from syncpoint.participants.kafka.twophase.completion import KafkaBranchToken
from tests.support.closed_port import CLOSED_ADDRESS
from tests.support.servers.kafka import new_topic, read_committed
from tests.support.waiting import PATIENCE

DEAD = MemberId("d" * 16)


@pytest.fixture
def config(broker: Brokers, tmp_path: Path) -> Path:
    path = tmp_path / "syncpoint.toml"
    path.write_text(
        f'cluster = "shop"\nlog = "sqlite:///{tmp_path}/syncpoint.db"\n[participants.events]\n'
        f'kind = "kafka"\nmode = "prepared"\nbootstrap_servers = "{broker.bootstrap_servers}"\n'
    )
    return path


async def leave_open_branch(
    config: Path,
    servers: str,
    *partitions: tuple[str, int],
    commit: bool = False,
    timeout_ms: int = NO_TIMEOUT_MS,
) -> Xid:
    """An open transaction with a record in each partition; `commit` records the decision."""
    coordinator = Coordinator.from_config(config)
    await coordinator.open(sweep=False)
    try:
        engine = coordinator._require_engine()
        transaction = engine.ids.generate()
        xid = Xid(engine.identity.id, DEAD, transaction, BranchId(transaction[-12:] + "0000"))
        producer = AIOKafkaProducer(
            bootstrap_servers=servers,
            transactional_id=str(xid),
            transaction_timeout_ms=timeout_ms,
        )
        await producer.start()
        token = await fetch_token(servers, xid)
        await producer.begin_transaction()
        with suppress(ProducerFenced):  # a short timeout may be over before all is written
            for topic, partition in partitions:
                await producer.send_and_wait(topic, b"in doubt", b"key", partition=partition)
        await producer.stop()
        if commit:
            branch = Branch(xid, "events", token.encode())
            decision = Decision(Verdict.COMMIT, (branch,))
            await engine.log.propose(Proposal(transaction, decision))
        return xid
    finally:
        await coordinator.close()


async def fetch_token(servers: str, xid: Xid) -> KafkaBranchToken:
    cluster = KafkaCluster("events", KafkaConnectionConfig.from_options("events", servers))
    await cluster.open()
    try:
        described = await cluster.describe(str(xid))
        assert described is not None
        return KafkaBranchToken(described.producer.producer_id, described.producer.epoch)
    finally:
        await cluster.close()


async def publish(servers: str, topic: str, *values: bytes) -> None:
    producer = AIOKafkaProducer(bootstrap_servers=servers)
    await producer.start()
    try:
        for value in values:
            await producer.send_and_wait(topic, value, partition=0)
    finally:
        await producer.stop()


async def commit_offset(servers: str, group: str, topic: str, offset: int) -> None:
    reader = AIOKafkaConsumer(bootstrap_servers=servers, group_id=group, enable_auto_commit=False)
    await reader.start()
    try:
        reader.assign([TopicPartition(topic, 0)])
        await reader.commit({TopicPartition(topic, 0): offset})
    finally:
        await reader.stop()


def run_show(config: Path, xid: Xid, capsys: pytest.CaptureFixture[str]) -> dict[str, Any]:
    """Return the output of `show --json`, asserting that it is a single line."""
    capsys.readouterr()
    assert main(["show", xid.transaction, "--config", str(config), "--json"]) == 0
    output, _ = capsys.readouterr()
    assert output.count("\n") == 1
    report: dict[str, Any] = json.loads(output)
    return report


def get_branch(report: dict[str, Any]) -> dict[str, Any]:
    (branch,) = report["branches"]
    assert branch["participant"] == "events"
    typed: dict[str, Any] = branch
    return typed


def test_show_decided_commit_that_was_never_sent(
    config: Path,
    broker: Brokers,
    topic: str,
    capsys: pytest.CaptureFixture[str],
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    servers = broker.bootstrap_servers
    asyncio.run(publish(servers, topic, b"before", b"before"))
    xid = asyncio.run(leave_open_branch(config, servers, (topic, 0), commit=True))
    asyncio.run(publish(servers, topic, b"behind"))
    for group, offset in (("billing", 1), ("audit", 2), ("ahead", 3)):
        asyncio.run(commit_offset(servers, f"{group}-{topic}", topic, offset))
    monkeypatch.setattr(show, "MAX_GROUPS", 10_000)  # those of earlier tests are there too
    report = run_show(config, xid, capsys)
    assert (report["decision"], report["waiters"]) == ("commit", [])
    assert list(report["waiters_unknown"]) == ["events"] and report["details_unknown"] == {}
    branch = get_branch(report)
    assert (branch["recorded"], branch["holds"]) == ("to be ended", "Ongoing")
    details = branch["details"]
    assert details["that means"] == "it is prepared, and waits for its end"
    assert details["transactional id"] == str(xid)
    assert details["producer"].endswith(", epoch 0, as recorded")
    assert details["timeout"] == "none: it stays open until it is ended"
    assert details["partitions"] == f"{topic} 0"
    assert details["retention"] == f"7 d (604800000 ms) for {topic}, of which 0% is over"
    assert details[f"readers of {topic} 0"] == (
        f"they stop at offset 2, 2 before the end; groups: audit-{topic} at 2, billing-{topic} at 1"
    )
    assert main(["show", xid.transaction, "--config", str(config)]) == 0
    page = capsys.readouterr().out
    assert f"events, branch {xid.branch}:\n" in page
    for heading, value in details.items():
        if heading != "open since":
            assert f"  {heading:{max(map(len, details))}}  {value}\n" in page
    assert "No session is blocked" not in page and "the affected readers" in page
    monkeypatch.setattr(show, "MAX_GROUPS", 2)
    details = get_branch(run_show(config, xid, capsys))["details"]
    assert details[f"readers of {topic} 0"] == "they stop at offset 2, 2 before the end"
    assert details["consumer groups"].startswith("not queried: there are ")

    assert main(["recover", "--config", str(config)]) == 0
    records = asyncio.run(read_committed(servers, topic))
    assert [record.value for record in records] == [b"before", b"before", b"in doubt", b"behind"]
    report = run_show(config, xid, capsys)
    branch = get_branch(report)
    assert (report["state"], branch["recorded"]) == ("finished", "ended")
    assert (branch["holds"], branch["details"]["that means"]) == (
        "CompleteCommit",
        "it has committed",
    )
    assert not any(heading.startswith("readers of") for heading in branch["details"])


def test_show_does_not_call_undecided_branch_prepared(
    config: Path, broker: Brokers, topic: str, capsys: pytest.CaptureFixture[str]
) -> None:
    """The service may have died before its vote, and Kafka cannot distinguish the two."""
    servers = broker.bootstrap_servers
    second = new_topic(broker, 2, retention_ms=-1)
    xid = asyncio.run(leave_open_branch(config, servers, (topic, 0), (second, 0), (second, 1)))
    report = run_show(config, xid, capsys)
    branch = get_branch(report)
    assert (branch["recorded"], branch["holds"]) == ("nothing", "Ongoing")
    details = branch["details"]
    assert details["that means"] == "it is open: prepared, or its service still works on it"
    assert details["producer"].endswith(", epoch 0; none is recorded")
    both = sorted([f"{topic} 0", f"{second} 0, 1"])
    assert details["partitions"] == "; ".join(both)
    assert details["retention"].startswith(f"7 d (604800000 ms) for {topic},")
    assert "is rolled back, unless a commit is recorded first" in report["next"]
    assert main(["recover", "--config", str(config)]) == 0
    assert asyncio.run(read_committed(servers, topic)) == []


def test_show_warns_of_records_near_retention(
    config: Path, broker: Brokers, capsys: pytest.CaptureFixture[str]
) -> None:
    short, kept = new_topic(broker, retention_ms=1), new_topic(broker, retention_ms=-1)
    compacted = new_topic(broker, cleanup_policy="compact", retention_ms=1)
    xid = asyncio.run(leave_open_branch(config, broker.bootstrap_servers, (short, 0), (kept, 0)))
    retention = get_branch(run_show(config, xid, capsys))["details"]["retention"]
    assert retention.startswith(f"1 ms for {short}, of which ")
    assert "records may be deleted already, end it now or: kafka-configs.sh" in retention
    assert f"--entity-name {short} --add-config retention.ms=-1" in retention
    other = asyncio.run(
        leave_open_branch(config, broker.bootstrap_servers, (kept, 0), (compacted, 0))
    )
    details = get_branch(run_show(config, other, capsys))["details"]
    assert details["retention"] == "its topics delete nothing by age"
    assert details[f"readers of {kept} 0"].startswith(
        "they stop at offset 0, 2 before the end, behind an older transaction; this one begins at 1"
    )
    assert f"readers of {compacted} 0" in details
    assert main(["recover", "--config", str(config)]) == 0


def test_show_branch_aborted_by_kafka_timeout(
    config: Path, broker: Brokers, topic: str, capsys: pytest.CaptureFixture[str]
) -> None:
    servers = broker.bootstrap_servers
    xid = asyncio.run(leave_open_branch(config, servers, (topic, 0), commit=True, timeout_ms=1500))
    timeout = get_branch(run_show(config, xid, capsys))["details"].get("timeout", "1500 ms: ")
    assert timeout.startswith("1500 ms: Kafka aborts it in ") or timeout == "1500 ms: "
    assert asyncio.run(read_committed(servers, topic)) == []  # returns once nothing is open
    branch = get_branch(run_show(config, xid, capsys))
    assert branch["holds"] == "CompleteAbort"
    assert branch["details"]["that means"] == "it was aborted"
    assert ", epoch 1; recorded is producer id " in branch["details"]["producer"]
    assert "Kafka's timeout or another program has ended it" in branch["details"]["producer"]
    assert main(["recover", "--config", str(config)]) == 4
    report = run_show(config, xid, capsys)
    assert report["state"] == "needs-person" and report["acts"] == "person"
    assert get_branch(report)["holds"] == "CompleteAbort"


def test_show_branch_whose_id_another_client_took(
    config: Path, broker: Brokers, topic: str, capsys: pytest.CaptureFixture[str]
) -> None:
    servers = broker.bootstrap_servers
    xid = asyncio.run(leave_open_branch(config, servers, (topic, 0), commit=True))

    async def begin() -> None:
        other_client = AIOKafkaProducer(bootstrap_servers=servers, transactional_id=str(xid))
        await other_client.start()
        await other_client.stop()

    asyncio.run(begin())
    branch = get_branch(run_show(config, xid, capsys))
    assert branch["holds"] == "Empty"
    assert "another producer has used the id" in branch["details"]["that means"]
    assert ", epoch 2; recorded is producer id " in branch["details"]["producer"]


async def _send(kafka: Kafka, topic: str) -> None:
    async with asyncio.timeout(PATIENCE):
        await (await kafka.send(topic, b"one", b"key"))


def test_show_running_branch(
    config: Path, broker: Brokers, topic: str, capsys: pytest.CaptureFixture[str]
) -> None:
    coordinator = Coordinator.from_config(config)
    (kafka,) = coordinator.participants
    assert isinstance(kafka, Kafka)
    with asyncio.Runner() as runner:
        runner.run(coordinator.open(sweep=False))
        block = coordinator.transaction()
        transaction = runner.run(block.__aenter__())
        runner.run(_send(kafka, topic))
        (branch,) = runner.run(kafka.recover())
        report = run_show(config, branch.xid, capsys)
        assert (report["state"], report["owner_alive"]) == ("in-flight", True)
        assert get_branch(report)["holds"] == "Ongoing"
        assert get_branch(report)["details"]["that means"].startswith("it is open: ")
        del transaction
        runner.run(block.__aexit__(None, None, None))
        runner.run(coordinator.close())
    records = asyncio.run(read_committed(broker.bootstrap_servers, topic))
    assert [record.value for record in records] == [b"one"]


def test_show_with_unreachable_brokers(
    config: Path, broker: Brokers, topic: str, capsys: pytest.CaptureFixture[str]
) -> None:
    xid = asyncio.run(leave_open_branch(config, broker.bootstrap_servers, (topic, 0), commit=True))
    unreachable = config.with_name("away.toml")
    unreachable.write_text(config.read_text().replace(broker.bootstrap_servers, CLOSED_ADDRESS))
    report = run_show(unreachable, xid, capsys)
    branch = get_branch(report)
    assert (branch["holds"], branch["details"]) == ("unknown: unreachable", {})
    assert list(report["unreachable"]) == ["events"]
    assert report["next"].endswith(", once events can be reached")
    assert main(["recover", "--config", str(config)]) == 0
