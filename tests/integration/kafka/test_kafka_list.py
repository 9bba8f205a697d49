"""`syncpoint list` and `drain` for branches in Kafka, which cannot tell open from prepared."""

from __future__ import annotations

import asyncio
import json
from pathlib import Path

import pytest
from aiokafka import AIOKafkaProducer

from syncpoint._operations.cli import main
from syncpoint.coordinator.coordinator import Coordinator
from syncpoint.coordinator.log.base import Proposal
from syncpoint.coordinator.model import Branch, BranchId, Decision, MemberId, Verdict, Xid
from syncpoint.participants.kafka.client.cluster import KafkaCluster
from syncpoint.participants.kafka.config import KafkaConnectionConfig
from syncpoint.participants.kafka.embedded import Brokers
from syncpoint.participants.kafka.twophase.completion import KafkaBranchToken
from tests.support.servers.kafka import stable_offset_lag

DEAD = MemberId("d" * 16)


@pytest.fixture
def config(broker: Brokers, tmp_path: Path) -> Path:
    path = tmp_path / "syncpoint.toml"
    path.write_text(
        f'cluster = "shop"\nlog = "sqlite:///{tmp_path}/syncpoint.db"\n[participants.events]\n'
        f'kind = "kafka"\nbootstrap_servers = "{broker.bootstrap_servers}"\n'
        'mode = "last_resource"\n'
    )
    return path


async def leave_open_branch(config: Path, servers: str, topic: str, *, delegated: bool) -> Xid:
    """Leave an open branch, and optionally the delegated decision, as a dead service would."""
    coordinator = Coordinator.from_config(config)
    await coordinator.open(sweep=False)
    try:
        engine = coordinator._require_engine()
        transaction = engine.ids.generate()
        xid = Xid(engine.identity.id, DEAD, transaction, BranchId("b" * 16))
        producer = AIOKafkaProducer(bootstrap_servers=servers, transactional_id=str(xid))
        await producer.start()
        await producer.begin_transaction()
        await producer.send_and_wait(topic, b"in doubt", b"key")
        await producer.stop()
        if delegated:
            cluster = KafkaCluster("events", KafkaConnectionConfig.from_options("events", servers))
            await cluster.open()
            described = await cluster.describe(str(xid))
            await cluster.close()
            assert described is not None
            token = KafkaBranchToken(
                described.producer.producer_id, described.producer.epoch
            ).encode()
            decision = Decision(Verdict.DELEGATED, (), Branch(xid, "events", token))
            await engine.log.propose(Proposal(transaction, decision))
        return xid
    finally:
        await coordinator.close()


def listed(config: Path, capsys: pytest.CaptureFixture[str]) -> tuple[str, str, str]:
    capsys.readouterr()
    assert main(["list", "--config", str(config), "--json"]) == 0
    (transaction,) = json.loads(capsys.readouterr().out)["transactions"]
    (branch,) = transaction["branches"]
    return transaction["state"], transaction["phase"], branch["state"]


def test_list_shows_branch_without_known_vote_as_open(
    config: Path, broker: Brokers, topic: str, capsys: pytest.CaptureFixture[str]
) -> None:
    asyncio.run(leave_open_branch(config, broker.bootstrap_servers, topic, delegated=False))
    assert listed(config, capsys) == ("in-doubt", "open", "open")
    assert main(["drain", "--config", str(config)]) == 0
    assert "nothing is unfinished" in capsys.readouterr().out
    assert asyncio.run(stable_offset_lag(broker.bootstrap_servers, topic)) == 0


def test_list_shows_unresolved_last_resource_as_undecided(
    config: Path, broker: Brokers, topic: str, capsys: pytest.CaptureFixture[str]
) -> None:
    asyncio.run(leave_open_branch(config, broker.bootstrap_servers, topic, delegated=True))
    assert listed(config, capsys) == ("in-doubt", "delegated", "undecided")
    assert main(["recover", "--config", str(config)]) == 0
