"""The private aiokafka names that Syncpoint depends on, checked against the installed version.

A release that changes one fails here rather than in a transaction. In that case, fix
`participants/kafka/client/aiokafka_compat.py`, then move the pin in `pyproject.toml`.
"""

from __future__ import annotations

import asyncio
import inspect
from importlib.metadata import requires, version

from syncpoint.participants.kafka.client import aiokafka_compat, requests
from syncpoint.participants.kafka.client.codec import frame_request
from syncpoint.participants.kafka.client.schemas import LIST_TRANSACTIONS_KEY
from syncpoint.participants.kafka.embedded import Brokers
from tests.support.waiting import PATIENCE

PLAIN = {"security_protocol": "PLAINTEXT"}


async def connection_to(broker: Brokers) -> object:
    return await aiokafka_compat.connect("127.0.0.1", broker[0].port, PLAIN)


def test_aiokafka_is_pinned_to_reviewed_versions() -> None:
    assert version("aiokafka").rpartition(".")[0] == "0.15"
    pins = [pin for pin in requires("syncpoint") or [] if pin.startswith("aiokafka")]
    assert pins and all(">=0.15" in pin and "<0.16" in pin for pin in pins), pins


def test_aiokafka_connection_accepts_our_options() -> None:
    parameters = inspect.signature(aiokafka_compat.SessionTrackingConnection).parameters
    for option in (
        "client_id", "request_timeout_ms", "max_idle_ms", "security_protocol", "ssl_context",
        "sasl_mechanism", "sasl_plain_username", "sasl_plain_password",
        "sasl_kerberos_service_name", "sasl_kerberos_domain_name", "sasl_oauth_token_provider",
    ):  # fmt: skip
        assert option in parameters, option


def test_aiokafka_errors_carry_broker_code() -> None:
    from aiokafka import errors

    assert aiokafka_compat.code_of(errors.SaslAuthenticationFailed("no")) == 58
    assert aiokafka_compat.code_of(errors.UnsupportedSaslMechanismError("no")) == 33
    assert aiokafka_compat.code_of(errors.IllegalSaslStateError("no")) == 34
    assert aiokafka_compat.code_of(errors.KafkaConnectionError("lost")) is None
    assert aiokafka_compat.code_of(OSError(111, "refused")) is None


def test_record_batch_carries_producer_state() -> None:
    """At the offsets of the format of record batches: see KIP-98."""
    builder = aiokafka_compat.DefaultRecordBatchBuilder(2, 0, 1, -1, -1, 0, 1000)
    assert builder.append(0, 1, key=b"k", value=b"v", headers=[]) is not None
    assert builder.append(1, 1, key=None, value=b"v" * 2000, headers=[]) is None  # no space
    assert 60 < builder.size() < 100
    builder.set_producer_state(17, 3, 5)
    batch = bytes(builder.build())
    assert int.from_bytes(batch[43:51]) == 17
    assert int.from_bytes(batch[51:53]) == 3
    assert int.from_bytes(batch[53:57]) == 5
    assert batch[22] & 0x10, "the batch is transactional"


def test_partitioner_matches_java_client() -> None:
    """murmur2 as the Java client has it: `Utils.murmur2("21".getBytes())` is -973932308."""
    partitions = list(range(1000))
    expected = (-973932308 & 0x7FFFFFFF) % 1000
    assert aiokafka_compat.DefaultPartitioner()(b"21", partitions, partitions) == expected


async def test_aiokafka_connection_exposes_api_versions(broker: Brokers) -> None:
    connection = await connection_to(broker)
    try:
        versions = aiokafka_compat.versions(connection)
        assert versions[LIST_TRANSACTIONS_KEY][1] >= 2
        assert all(lowest <= highest for lowest, highest in versions.values())
    finally:
        await aiokafka_compat.hang_up(connection)


async def test_aiokafka_connection_closes_cleanly_after_takeover(broker: Brokers) -> None:
    connection = await connection_to(broker)
    protocol = RecordingProtocol()
    transport, before = aiokafka_compat.take_over(connection, protocol)
    assert transport.get_protocol() is protocol
    request = requests.metadata([], create=False)
    transport.write(frame_request(request.codec, 4711, request.content))
    async with asyncio.timeout(PATIENCE):
        assert (await protocol.first)[4:8] == (4711).to_bytes(4)
    closed = aiokafka_compat.hang_up(connection)
    async with asyncio.timeout(PATIENCE):
        before.connection_lost(await protocol.lost)
        await closed
    await asyncio.sleep(0)
    assert asyncio.all_tasks() == {asyncio.current_task()}


class RecordingProtocol(asyncio.Protocol):
    def __init__(self) -> None:
        self.first = asyncio.get_running_loop().create_future()
        self.lost = asyncio.get_running_loop().create_future()

    def data_received(self, data: bytes) -> None:
        self.first.set_result(data)

    def connection_lost(self, error: Exception | None) -> None:
        self.lost.set_result(error)
