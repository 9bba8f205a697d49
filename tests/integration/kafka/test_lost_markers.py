"""Recovery reports lost end markers, and writes those whose outcome is certain."""

from __future__ import annotations

import asyncio
import struct
import subprocess
import sys
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, suppress
from itertools import chain
from pathlib import Path
from types import SimpleNamespace

import pytest
from aiokafka import AIOKafkaConsumer, TopicPartition

from syncpoint import Coordinator
from syncpoint.coordinator.engine.recovery import sweeps
from syncpoint.coordinator.log.base import OperatorDecision
from syncpoint.coordinator.model import TransactionId
from syncpoint.kafka import Kafka
from syncpoint.participants.kafka.client import requests
from syncpoint.participants.kafka.diagnostics.hanging import MarkerRepairer
from syncpoint.participants.kafka.embedded import Brokers
from tests.integration.kafka.admin_commands import run_admin_commands
from tests.integration.kafka.transaction_states import BranchFactory, connected
from tests.support.marks import long
from tests.support.participants.kafka.sending import values, wait_for_markers
from tests.support.servers.kafka import new_topic, read_committed, read_visible, stable_offset_lag
from tests.support.servers.kafka_secured import PASSWORD, secured_broker
from tests.support.waiting import PATIENCE, until


class MarkerlessProducer:
    """A service whose transactions are not registered with `topic`, so that it gets no markers."""

    def __init__(self, servers: str, topic: str, other: str, folder: Path) -> None:
        self.servers, self.topic, self.other = servers, topic, other
        self.events = Kafka("events", servers, mode="prepared", request_timeout=PATIENCE)
        self.coordinator = Coordinator(
            f"sqlite:///{folder}/log.db", cluster="shop", participants=[self.events]
        )

    async def send(self, topic: str, value: bytes, *, commit: bool = True) -> TransactionId:
        """Run a transaction. Each one reuses the same pooled id."""
        with suppress(LookupError):
            async with self.coordinator.transaction(timeout=PATIENCE) as transaction:
                await (await self.events.send(topic, value))
                transaction_id = transaction.id
                if not commit:
                    raise LookupError
        assert self.events._manager is not None
        pool = self.events._manager.id_pool
        await until(lambda: not pool.held and not self.coordinator._require_engine().drivers)
        await wait_for_markers(self.servers)
        for pooled in chain(*pool._idle.values()):
            pooled.ended_at -= 1  # past the cooldown
        return transaction_id

    async def evidence(self, *, dry_run: bool = False) -> str:
        result = await self.coordinator.recover(dry_run=dry_run)
        assert not result.unreachable
        return "\n".join(f"{incident.gid} {incident.evidence}" for incident in result.incidents)

    async def committed(self) -> set[str]:
        return values(await read_committed(self.servers, self.topic))


@asynccontextmanager
async def unverified_partitions(broker: Brokers) -> AsyncIterator[None]:
    """Let the broker accept records for partitions that their transaction has not registered."""
    servers = broker.bootstrap_servers
    async with connected(broker) as cluster:
        probe = BranchFactory(cluster, new_topic(broker))

        async def verify(is_enabled: bool) -> None:
            await run_admin_commands(
                servers,
                f"kafka-configs.sh --bootstrap-server {servers} --alter --entity-type brokers "
                "--entity-default --add-config "
                f"transaction.partition.verification.enable={str(is_enabled).lower()}",
            )

            async def is_applied() -> bool:
                xid, producer = await probe.begun()
                try:
                    await probe.write(xid, producer, b"probe")
                except AssertionError:
                    return is_enabled
                await run_admin_commands(
                    servers,
                    f"kafka-transactions.sh --bootstrap-server {servers} abort --topic "
                    f"{probe.topic} --partition 0 --start-offset {2 * len(written)}",
                )
                written.append(xid)
                return not is_enabled

            await until(is_applied)

        written: list[object] = []
        try:
            await verify(False)
            yield
        finally:
            await verify(True)


@pytest.fixture
async def shop(
    broker: Brokers, topic: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> AsyncIterator[MarkerlessProducer]:
    shop = MarkerlessProducer(broker.bootstrap_servers, topic, new_topic(broker), tmp_path)
    async with unverified_partitions(broker):
        await shop.coordinator.open(sweep=False)
        cluster = await shop.events._connect_cluster()
        send = cluster.request_coordinator

        async def divert(name: str, request: requests.KafkaRequest, *rest: float):
            if request.name != "AddPartitionsToTxn" or topic.encode() not in request.content:
                return await send(name, request, *rest)
            request.content = request.content.replace(topic.encode(), shop.other.encode())
            response = await send(name, request, *rest)
            return response._replace(errors=[(topic, codes) for _, codes in response.errors])

        monkeypatch.setattr(cluster, "request_coordinator", divert)
        try:
            yield shop
        finally:
            await shop.coordinator.close()


@pytest.mark.parametrize("commit", [long(True), False])
async def test_lost_marker_gets_outcome_from_kafka(shop: MarkerlessProducer, commit: bool) -> None:
    transaction = await shop.send(shop.topic, b"lost", commit=commit)
    assert "Run `syncpoint recover`" in await shop.evidence(dry_run=True)
    assert await stable_offset_lag(shop.servers, shop.topic)
    assert not await shop.coordinator._require_engine().log.incidents()
    evidence = await shop.evidence()
    assert transaction in evidence
    assert f"{'committed' if commit else 'aborted'}. Recovery wrote the marker" in evidence
    assert await shop.committed() == ({"lost"} if commit else set())


@pytest.mark.parametrize("commit", [True, long(False)])
async def test_restart_does_not_reuse_id_with_lost_marker(
    shop: MarkerlessProducer, tmp_path: Path, commit: bool
) -> None:
    await shop.send(shop.topic, b"lost", commit=commit)
    await shop.coordinator.close()
    restarted = MarkerlessProducer(shop.servers, shop.topic, shop.other, tmp_path)
    await restarted.coordinator.open(sweep=False)
    try:
        await restarted.send(shop.topic, b"later", commit=not commit)
        evidence = await restarted.evidence()
    finally:
        await restarted.coordinator.close()
    assert await shop.committed() == {"lost" if commit else "later"}
    assert "Recovery wrote the marker" in evidence


@pytest.mark.long
@pytest.mark.parametrize("commit", [True, False])
async def test_lost_marker_of_single_use_id(shop: MarkerlessProducer, commit: bool) -> None:
    assert shop.events._manager is not None
    shop.events._manager.id_pool._notes = None
    await shop.send(shop.topic, b"lost", commit=commit)
    assert "Recovery wrote the marker" in await shop.evidence()
    assert await shop.committed() == ({"lost"} if commit else set())


@pytest.mark.long
async def test_lost_marker_of_offsets(
    shop: MarkerlessProducer, monkeypatch: pytest.MonkeyPatch
) -> None:
    cluster, group = await shop.events._connect_cluster(), shop.topic
    send = cluster.request_coordinator

    async def omit(name: str, request: requests.KafkaRequest, *rest: float):
        if request.name == "AddOffsetsToTxn":
            return SimpleNamespace(error_code=0)
        return await send(name, request, *rest)

    monkeypatch.setattr(cluster, "request_coordinator", omit)
    partition = TopicPartition(shop.other, 0)
    async with shop.coordinator.transaction(timeout=PATIENCE):
        await (await shop.events.send(shop.other, b"kept"))
        await shop.events.send_offsets({partition: 1}, group)
    await until(lambda: not shop.coordinator._require_engine().drivers)
    await wait_for_markers(shop.servers)
    evidence = await shop.evidence()
    assert "__consumer_offsets" in evidence and "committed. Recovery wrote the marker" in evidence
    async with AIOKafkaConsumer(bootstrap_servers=shop.servers, group_id=group) as consumer:
        assert await consumer.committed(partition) == 1


async def test_lost_marker_of_reused_id_gets_outcome_from_log(shop: MarkerlessProducer) -> None:
    transaction = await shop.send(shop.topic, b"lost")
    await shop.send(shop.other, b"dropped", commit=False)
    async with shop.coordinator.transaction(timeout=PATIENCE):
        await (await shop.events.send(shop.other, b"running"))
        evidence = await asyncio.create_task(shop.evidence())
        assert transaction in evidence and "committed. Recovery wrote the marker" in evidence
        assert await shop.committed() == {"lost"}
        assert await read_visible(shop.servers, shop.other) == []
    assert values(await read_committed(shop.servers, shop.other)) == {"running"}


@pytest.mark.parametrize("cause", ["merged", long("unlogged"), long("acknowledged")])
async def test_lost_marker_with_uncertain_outcome_is_not_written(
    shop: MarkerlessProducer, cause: str
) -> None:
    transaction = await shop.send(shop.topic, b"lost", commit=cause == "acknowledged")
    await shop.send(shop.topic if cause == "merged" else shop.other, b"later")
    log = shop.coordinator._require_engine().log
    if cause == "acknowledged":
        record = (await log.read(transaction)).record
        assert record is not None
        await log.record_operator_decision(
            OperatorDecision(str(record.decision.named[0].xid), None, "resent", "ada", 0)
        )
    evidence = await shop.evidence()
    assert "is not known" in evidence
    assert await stable_offset_lag(shop.servers, shop.topic)
    assert await run_admin_commands(shop.servers, evidence.split("`")[1]) == 1
    assert await shop.committed() == set()


@pytest.mark.long
async def test_late_marker_does_not_end_later_transaction(
    shop: MarkerlessProducer, monkeypatch: pytest.MonkeyPatch
) -> None:
    await shop.send(shop.topic, b"lost")
    has_one_epoch = MarkerRepairer._has_one_epoch

    async def write_meanwhile(*arguments) -> bool:
        result = await has_one_epoch(*arguments)
        await shop.send(shop.topic, b"dropped", commit=False)
        return result

    monkeypatch.setattr(MarkerRepairer, "_has_one_epoch", write_meanwhile)
    assert "end with a later transaction" in await shop.evidence()
    assert await read_visible(shop.servers, shop.topic) == []

    # Otherwise `check` would report the hanging transaction in later tests on this broker.
    await run_admin_commands(
        shop.servers,
        f"kafka-transactions.sh --bootstrap-server {shop.servers} abort --topic {shop.topic} "
        "--partition 0 --start-offset 0",
    )
    assert await shop.committed() == set()


async def test_lost_marker_is_repaired_in_background_by_own_log_only(
    shop: MarkerlessProducer, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(sweeps, "MARKER_CHECK_SECONDS", 0.1)
    await shop.send(shop.topic, b"lost")
    await (
        shop.coordinator._require_engine().completions.flush()
    )  # or the first check skips the branch
    (tmp_path / "stranger").mkdir()
    stranger = MarkerlessProducer(shop.servers, shop.topic, shop.other, tmp_path / "stranger")
    async with stranger.coordinator:
        assert await stranger.evidence() == ""
    assert await stable_offset_lag(shop.servers, shop.topic)
    async with MarkerlessProducer(
        shop.servers, shop.topic, shop.other, tmp_path
    ).coordinator as daemon:
        await until(daemon._require_engine().log.incidents)
    assert await shop.committed() == {"lost"}


def remove_last_batch(brokers: Brokers, topic: str) -> None:
    """Remove the last batch of a stopped broker's partition, and the state derived from it."""
    folder = brokers[0]._directory / "data" / f"{topic}-0"
    (segment,) = folder.glob("*.log")
    data, last, end = segment.read_bytes(), 0, 0
    while end < len(data):
        last, end = end, end + 12 + struct.unpack_from(">i", data, end + 8)[0]
    segment.write_bytes(data[:last])
    for derived in (*folder.glob("*.snapshot"), *folder.glob("*index")):
        derived.unlink()


@pytest.mark.long
async def test_recover_command_names_missing_acl_and_then_repairs(tmp_path: Path) -> None:
    with secured_broker(tmp_path) as secured:
        brokers, servers = secured.brokers, secured.plain
        topic = new_topic(brokers, compression_type="gzip")
        shop = MarkerlessProducer(servers, topic, topic, tmp_path)
        await run_admin_commands(servers, shop.events.role_sql().replace("TOPIC", topic))
        async with shop.coordinator:
            transaction = await shop.send(topic, b"lost")
        await asyncio.to_thread(brokers.stop)
        remove_last_batch(brokers, topic)
        await asyncio.to_thread(brokers.start)
        await until(lambda: stable_offset_lag(servers, topic))
        config = tmp_path / "syncpoint.toml"
        config.write_text(
            f'cluster = "shop"\nlog = "sqlite:///{tmp_path}/log.db"\n[participants.events]\n'
            'kind = "kafka"\nmode = "prepared"\n'
            f'bootstrap_servers = "{secured.sasl}"\nsasl_plain_username = "app"\n'
            f'security_protocol = "SASL_PLAINTEXT"\nsasl_plain_password = "{PASSWORD}"\n'
        )

        async def run(*arguments: str) -> tuple[int, str]:
            command = [sys.executable, "-m", "syncpoint", *arguments, "--config", str(config)]
            done = await asyncio.to_thread(subprocess.run, command, capture_output=True, text=True)
            return done.returncode, done.stdout + done.stderr

        code, output = await run("recover", "--wait", str(PATIENCE))
        assert code == 4 and transaction in output and "committed, but writing" in output, output
        assert await read_visible(servers, topic) == []
        grant = output.split("`")[1].replace(secured.sasl, servers)
        assert await run_admin_commands(servers, grant) == 1

        async def is_repaired() -> bool:
            code, output = await run("recover")
            return code == 4 and "Recovery wrote the marker" in output

        await until(is_repaired)
        assert await shop.committed() == {"lost"}
        assert "manually" in output
        code, output = await run("recover")
        assert code == 4 and "Recovery wrote the marker" in output, "the stored incident"
        assert "manually" not in output + (await run("check", "--all"))[1]
        assert (await run("forget", transaction, "--reason", "repaired"))[0] == 0
        assert (await run("recover"))[0] == 0
