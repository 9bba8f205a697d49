"""Findings of `syncpoint check` on real Kafka brokers, and the effect of the suggested fixes."""

from __future__ import annotations

import asyncio
import json
import re
import secrets
import socket
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
from aiokafka import AIOKafkaProducer

from syncpoint._operations.admin.check import run_checks
from syncpoint._operations.cli import main
from syncpoint.coordinator.config import Settings
from syncpoint.coordinator.coordinator import Coordinator
from syncpoint.coordinator.errors import ConfigurationError
from syncpoint.coordinator.model import BranchId, LogId, MemberId, TransactionId, Xid
from syncpoint.coordinator.participant import Finding, Level
from syncpoint.kafka import Kafka
from syncpoint.participants.conformance import binding
from syncpoint.participants.kafka.config import KafkaConnectionConfig, KafkaMode
from syncpoint.participants.kafka.diagnostics import check
from syncpoint.participants.kafka.diagnostics.check import check_cluster
from syncpoint.participants.kafka.embedded import Brokers
from syncpoint.participants.kafka.resource_manager import NO_TIMEOUT_MS
from syncpoint.postgres import PostgreSQL
from tests.integration.kafka.admin_commands import run_admin_commands, wait_for_findings
from tests.support.participants.kafka.sending import id_in_use, open_cluster
from tests.support.servers.kafka import NewBrokers, new_topic, read_committed
from tests.support.waiting import PATIENCE

LOG, OTHER_LOG = LogId("0" * 15 + "1"), LogId("0" * 15 + "2")
MUST, NOTE, OK = Level.MUST_CHANGE, Level.NOTE, Level.OK

UNSAFE_SETTINGS = {
    "transaction.max.timeout.ms": "900000",
    "transactional.id.expiration.ms": "60000",
    "offsets.retention.minutes": "60",
    "unclean.leader.election.enable": "true",
    "log.retention.ms": "3600000",
}
"""Unsuitable defaults, and settings that an administrator short of disk space might choose."""


@pytest.fixture(scope="module")
def own_broker() -> Iterator[Brokers]:
    """Run a broker for this file alone, since `check` inspects all topics and transactions."""
    with Brokers() as brokers:
        yield brokers


@pytest.fixture
def broker(own_broker: Brokers) -> Brokers:
    return own_broker


@pytest.fixture(scope="module")
def misconfigured() -> Iterator[Brokers]:
    with Brokers(settings=UNSAFE_SETTINGS) as brokers:
        yield brokers


async def run_check(
    servers: str,
    *,
    mode: KafkaMode = KafkaMode.PREPARED,
    log: LogId | None = LOG,
    settings: Settings | None = None,
    **options: Any,
) -> dict[str, Finding]:
    """Return the findings by subject, asserting that every problem comes with a fix."""
    location = KafkaConnectionConfig.from_options(
        "events", servers, **{"request_timeout": PATIENCE, **options}
    )
    findings = await check_cluster("events", location, mode, log, settings or Settings())
    assert len({finding.subject for finding in findings}) == len(findings)
    for finding in findings:
        assert finding.fix or finding.level is OK
    return {finding.subject: finding for finding in findings}


def must_change(findings: dict[str, Finding]) -> set[str]:
    return {finding.subject for finding in findings.values() if finding.level is MUST}


def join_fixes(findings: dict[str, Finding], *subjects: str) -> str:
    return "\n".join(findings[subject].fix for subject in subjects or findings)


def gid(log: LogId, branch: int) -> str:
    transaction = TransactionId("0199f3c2-7a10-7cc2-98a4-6c1c2f5d8a11")
    return str(Xid(log, MemberId("0" * 16), transaction, BranchId(f"{branch:016x}")))


@pytest.fixture
def config(broker: Brokers, tmp_path: Path) -> Path:
    path = tmp_path / "syncpoint.toml"
    path.write_text(
        f'cluster = "shop"\nlog = "sqlite:///{tmp_path}/syncpoint.db"\n[participants.events]\n'
        f'kind = "kafka"\nmode = "prepared"\nbootstrap_servers = "{broker.bootstrap_servers}"\n'
    )
    return path


@pytest.fixture
def silent_port() -> Iterator[int]:
    """Return a port that accepts connections and never responds."""
    with socket.create_server(("127.0.0.1", 0)) as server:
        yield server.getsockname()[1]


@pytest.mark.long
async def test_check_notes_single_broker(broker: Brokers, topic: str) -> None:
    findings = await run_check(broker.bootstrap_servers)
    assert must_change(findings) == set()
    assert findings["version"].message == "every broker is Kafka 4.1 or newer"
    for subject in ("transaction log", "replicas"):
        assert (
            findings[subject].level is NOTE and "the loss of one disk" in findings[subject].message
        )
    assert findings["transaction.max.timeout.ms"].level is OK
    assert "rights" not in findings and "settings" not in findings


@pytest.mark.long
async def test_check_names_unsafe_settings_with_working_fixes(misconfigured: Brokers) -> None:
    findings = await run_check(misconfigured.bootstrap_servers)
    assert must_change(findings) == {
        "transaction.max.timeout.ms",
        "transactional.id.expiration.ms",
        "unclean.leader.election.enable",
    }
    assert findings["offsets.retention.minutes"].level is NOTE
    assert "15 min (900000 ms) on broker 1" in findings["transaction.max.timeout.ms"].message
    without = await run_check(misconfigured.bootstrap_servers, mode=KafkaMode.LAST_RESOURCE)
    assert without["transaction.max.timeout.ms"].level is OK
    await asyncio.to_thread(misconfigured.create_topic, "orders")
    findings = await run_check(misconfigured.bootstrap_servers)
    assert "orders 60 min (3600000 ms)" in findings["retention"].message
    fixes = join_fixes(findings, "unclean.leader.election.enable", "retention")
    assert await run_admin_commands(misconfigured.bootstrap_servers, fixes) == 2
    await wait_for_findings(
        lambda: run_check(misconfigured.bootstrap_servers),
        lambda fixed: (
            fixed["unclean.leader.election.enable"].level is OK and fixed["retention"].level is OK
        ),
    )


@pytest.mark.long
async def test_check_accepts_suggested_server_properties(
    misconfigured: Brokers, new_brokers: NewBrokers
) -> None:
    findings = await run_check(misconfigured.bootstrap_servers)
    lines = dict(
        re.findall(r"([a-z.]+)=(\S+) in server\.properties of every", join_fixes(findings))
    )
    kept = {name: value for name, value in UNSAFE_SETTINGS.items() if name not in lines}
    restarted = await asyncio.to_thread(new_brokers, settings=kept | lines)
    findings = await run_check(restarted.bootstrap_servers)
    assert must_change(findings) == {"unclean.leader.election.enable"}, "which is set by a command"
    assert findings["offsets.retention.minutes"].level is OK


async def test_default_settings_suffice_for_one_last_resource(
    broker: Brokers, topic: str, misconfigured: Brokers
) -> None:
    """Not for two, of which each would decide alone, and not for mode `prepared`."""
    servers = misconfigured.bootstrap_servers
    theirs = await asyncio.to_thread(new_topic, misconfigured, retention_ms=-1)
    events = Kafka("events", broker.bootstrap_servers, mode="last_resource")
    other = Kafka("other", servers, mode="last_resource")
    async with Coordinator("memory:", cluster="two", participants=[other, events]) as coordinator:
        with pytest.raises(ConfigurationError, match="at most one can take part"):
            async with coordinator.transaction(timeout=PATIENCE):
                await events.send(topic, b"x")
                await other.send(theirs, b"x")
        async with coordinator.transaction(timeout=20) as transaction:
            await (await other.send(theirs, b"x"))
            (branch,) = transaction.driver.core.branches
            async with open_cluster(servers) as cluster:
                described = await cluster.describe(await id_in_use(other, branch))
    assert described is not None and described.timeout_ms <= 64_000
    assert await read_committed(broker.bootstrap_servers, topic) == []
    assert len(await read_committed(servers, theirs)) == 1
    with pytest.raises(ConfigurationError) as raised:
        await Kafka("events", servers, mode="prepared").open(binding())
    for part in (
        f"transaction.max.timeout.ms={NO_TIMEOUT_MS}",
        "server.properties",
        "mode='last_resource'",
        "mode='outbox'",
    ):
        assert part in str(raised.value)


async def kafka_findings(coordinator: Coordinator) -> dict[str, Finding]:
    report = await run_checks(coordinator)
    (result,) = (result for result in report.participants if result.name == "events")
    return {finding.subject: finding for finding in result.findings}


def shop(servers: str, url: str, mode: str, log: str = "memory:") -> Coordinator:
    outbox = "ledger" if mode == "outbox" else None
    events = Kafka("events", servers, mode=mode, outbox=outbox, request_timeout=PATIENCE)
    participants = events, PostgreSQL("ledger", url)
    settings = Settings(scan_timeout=PATIENCE)
    return Coordinator(log, cluster="shop", participants=participants, settings=settings)


@pytest.mark.parametrize("can_prepare", [True, False])
async def test_recommended_mode_suits_the_databases(
    misconfigured: Brokers, database: str, stock_database: str, can_prepare: bool
) -> None:
    url = database if can_prepare else stock_database
    coordinator = shop(misconfigured.bootstrap_servers, url, "prepared")
    with pytest.raises(ConfigurationError) as raised:
        await coordinator.open()
    findings = await kafka_findings(coordinator)
    for advice in (str(raised.value), findings["transaction.max.timeout.ms"].fix):
        assert "mode='outbox' with outbox='ledger'" in advice
        assert ("last_resource" in advice) is can_prepare


async def test_check_fails_for_a_mode_that_cannot_commit(
    broker: Brokers, database: str, stock_database: str
) -> None:
    servers, log = broker.bootstrap_servers, f"{stock_database}?schema=log_{secrets.token_hex(4)}"
    for url, mode, log_url, fails in [
        (database, "last_resource", "memory:", False),
        (stock_database, "outbox", "memory:", False),
        (stock_database, "prepared", "memory:", True),
        (stock_database, "prepared", log, False),  # the log does not exist yet
        (stock_database, "last_resource", log, True),
    ]:
        findings = await kafka_findings(shop(servers, url, mode, log_url))
        assert ("mode" in must_change(findings)) is fails, (mode, log_url)
    async with shop(servers, stock_database, "last_resource", log) as coordinator:
        finding = (await kafka_findings(coordinator))["mode"]
    assert finding.fix.startswith("use mode='outbox' with outbox='ledger'")


async def test_check_finds_topics_that_lose_records(broker: Brokers) -> None:
    short = new_topic(broker, retention_ms=1)
    small = new_topic(broker, retention_bytes=1_000_000)
    unclean = new_topic(broker, unclean_leader_election_enable="true")
    findings = await run_check(broker.bootstrap_servers)
    assert f"{short} 1 ms" in findings["retention"].message
    assert small in findings["retention by size"].message
    assert must_change(findings) == {"unclean.leader.election.enable"}
    assert unclean in findings["unclean.leader.election.enable"].message
    # Not the fixes that want three brokers: with one nothing could be written any more.
    fixes = join_fixes(findings, "unclean.leader.election.enable", "retention", "retention by size")
    assert await run_admin_commands(broker.bootstrap_servers, fixes) == 3
    await wait_for_findings(
        lambda: run_check(broker.bootstrap_servers),
        lambda findings: (
            not must_change(findings)
            and "retention by size" not in findings
            and short not in findings["retention"].message
        ),
    )


async def test_check_counts_open_transactions_by_owner(broker: Brokers, topic: str) -> None:
    ids = [gid(LOG, 1), gid(OTHER_LOG, 1), f"stream-{topic}"]
    producers = [
        AIOKafkaProducer(bootstrap_servers=broker.bootstrap_servers, transactional_id=transaction)
        for transaction in ids
    ]
    for producer in producers:
        await producer.start()
        await producer.begin_transaction()
        await producer.send_and_wait(topic, b"open")
    try:
        findings = await run_check(broker.bootstrap_servers)
        message = findings["open transactions"].message
        for count in (
            "1 from this decision log",
            "1 from other decision logs",
            "1 from other applications",
        ):
            assert count in message
        assert "lost markers" not in findings, "they are open on both sides"
        # timing: the transactions must be older than this limit
        impatient = Settings(timeout=1e-3, max_timeout=1e-3)
        findings = await run_check(broker.bootstrap_servers, settings=impatient)
        assert findings["old transactions"].message.startswith("1 transaction from this")
        assert findings["foreign transactions"].message.startswith("2 transactions from outside")
    finally:
        for producer in producers:
            await producer.abort_transaction()
            await producer.stop()
    assert (await run_check(broker.bootstrap_servers))["open transactions"].level is OK


async def test_check_reports_unreachable_broker(unused_port: int, silent_port: int) -> None:
    findings = await run_check(f"127.0.0.1:{unused_port}")
    assert findings.keys() == {"connection"}
    assert f"cannot reach broker 127.0.0.1:{unused_port}" in findings["connection"].message
    assert "start the brokers, or correct bootstrap_servers" in findings["connection"].fix
    findings = await run_check(f"127.0.0.1:{silent_port}", request_timeout=0.2)
    assert findings.keys() == {"connection"} and findings["connection"].level is MUST
    assert f"127.0.0.1:{silent_port}" in findings["connection"].message
    findings = await run_check("no-such-host.invalid")
    assert findings["connection"].level is MUST and "no-such-host" in findings["connection"].message


@pytest.fixture
def unused_port() -> int:
    with socket.create_server(("127.0.0.1", 0)) as server:
        port: int = server.getsockname()[1]
    return port


async def test_check_needs_only_one_reachable_address(broker: Brokers, unused_port: int) -> None:
    findings = await run_check(f"127.0.0.1:{unused_port},{broker.bootstrap_servers}")
    assert findings["connection"].level is OK and "brokers" not in findings


async def test_check_reports_security_mismatch(broker: Brokers) -> None:
    for security in (
        {"security_protocol": "SSL"},
        {
            "security_protocol": "SASL_PLAINTEXT",
            "sasl_plain_username": "app",
            "sasl_plain_password": "hidden",
        },
    ):
        findings = await run_check(broker.bootstrap_servers, **security)
        assert findings.keys() == {"connection"} and findings["connection"].level is MUST
        assert re.search("security_protocol|sasl_", findings["connection"].fix)
        assert "hidden" not in findings["connection"].message + findings["connection"].fix


async def test_check_times_out_on_hung_broker(
    broker: Brokers, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(check, "CHECK_TIMEOUT", 0.5)
    broker.pause()
    try:
        findings = await run_check(broker.bootstrap_servers)
    finally:
        broker.resume()
    assert findings["connection"].message.endswith("does not answer within 0.5 s")


def test_check_command_output_and_exit_code(
    broker: Brokers, config: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    assert main(["check", "--config", str(config), "--json"]) == 0
    (checked,) = json.loads(capsys.readouterr().out)["participants"]
    assert checked["name"] == "events"
    levels = {finding["subject"]: finding["level"] for finding in checked["findings"]}
    assert levels["version"] == "ok" and levels["transaction log"] == "note"
    assert main(["check", "--config", str(config), "--all"]) == 0
    assert re.search("✓ +transaction.max.timeout.ms", capsys.readouterr().out)
    unclean = new_topic(broker, unclean_leader_election_enable="true")
    assert main(["check", "--config", str(config)]) == 2
    page = capsys.readouterr().out
    assert re.search("✗ +unclean.leader.election.enable", page) and unclean in page
    assert main(["check", "--config", str(config), "--json"]) == 2
    (checked,) = json.loads(capsys.readouterr().out)["participants"]
    fixes = [finding["fix"] for finding in checked["findings"] if finding["level"] == "must-change"]
    assert asyncio.run(run_admin_commands(broker.bootstrap_servers, "\n".join(fixes))) == 1
    asyncio.run(
        wait_for_findings(
            lambda: run_check(broker.bootstrap_servers), lambda found: not must_change(found)
        )
    )
    assert main(["check", "--config", str(config)]) == 0


def test_role_sql_names_the_user_and_no_password() -> None:
    options = {"security_protocol": "SASL_PLAINTEXT", "sasl_plain_password": "hidden"}
    commands = Kafka(
        "events", "kafka1:9092", mode="prepared", sasl_plain_username="shop", **options
    ).role_sql()
    assert "hidden" not in commands
    lines = [line for line in commands.splitlines() if line and not line.startswith("#")]
    for line in lines:
        assert line.startswith("kafka-acls.sh --bootstrap-server kafka1:9092 --add ")
        assert " --allow-principal User:shop " in line
    assert "--transactional-id sp: --resource-pattern-type prefixed" in lines[0]
    assert "User:app" in Kafka("events", "kafka1:9092", mode="prepared").role_sql()
