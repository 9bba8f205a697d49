"""Producer logic that needs no broker: arguments, batching, ordering and errors."""

from __future__ import annotations

from typing import Any

import pytest

from syncpoint.coordinator.errors import ConfigurationError, TransactionAborted, TransactionError
from syncpoint.participants.kafka.client import aiokafka_compat
from syncpoint.participants.kafka.client.failures import (
    RETRIABLE_ERRORS,
    abort_error,
    most_severe_code,
)
from syncpoint.participants.kafka.client.requests import KafkaErrorCode
from syncpoint.participants.kafka.producer.records import (
    Batch,
    ProducerOptions,
    partition_for_key,
    validate_record,
)
from syncpoint.participants.kafka.producer.state import (
    UNKNOWN_OFFSET,
    PartitionQueue,
)
from tests.support.virtual_time import virtual_clock

pytestmark = virtual_clock

OPTIONS = ProducerOptions(max_batch_size=200)
NO_LOG_START = -1


def record(value: bytes = b"x" * 50) -> Any:
    return validate_record(value, None, 1, None, 1000)


def queue_with(records: int) -> tuple[PartitionQueue, list[Any]]:
    queue = PartitionQueue("t", 0)
    return queue, [queue.append(record(), OPTIONS) for _ in range(records)]


async def test_full_batch_starts_new_one() -> None:
    queue, _ = queue_with(5)
    assert [parcel.batch.record_count() for parcel in queue.batches] == [2, 2, 1]
    first = queue.encode_next(7, 0)
    assert queue.encode_next(7, 0) is first, "it goes again as it went"
    queue.append(record(), OPTIONS)
    assert [parcel.batch.record_count() for parcel in queue.batches] == [2, 2, 2]


async def test_in_flight_batch_accepts_no_records() -> None:
    queue, _ = queue_with(1)
    queue.encode_next(7, 0)
    queue.append(record(), OPTIONS)
    assert [parcel.batch.record_count() for parcel in queue.batches] == [1, 1]


async def test_acknowledgement_gives_each_record_its_offset() -> None:
    queue, sent = queue_with(3)
    assert queue.result is None
    assert queue.acknowledge(10, -1, NO_LOG_START) == ""
    assert queue.acknowledge(15, 99, NO_LOG_START) == ""
    results = [(future.result().offset, future.result().timestamp) for future in sent]
    assert results == [(10, 1), (11, 1), (15, 99)]
    assert queue.result is not None
    assert (queue.result.offset, queue.result.count) == (10, 3)


async def test_duplicate_batch_has_unknown_offsets() -> None:
    """The broker reports only that the batch is a duplicate (error 46)."""
    queue, sent = queue_with(2)
    assert queue.acknowledge(UNKNOWN_OFFSET, -1, NO_LOG_START) == ""
    assert [future.result().offset for future in sent] == [UNKNOWN_OFFSET] * 2
    assert queue.result is not None
    assert (queue.result.offset, queue.result.count) == (UNKNOWN_OFFSET, 2)


async def test_decreasing_offsets_report_lost_records() -> None:
    queue, _ = queue_with(3)
    assert queue.acknowledge(10, -1, NO_LOG_START) == ""
    assert "was recreated" in queue.acknowledge(11, -1, NO_LOG_START)


async def test_failure_reaches_every_future_without_requiring_retrieval() -> None:
    queue, sent = queue_with(3)
    sent[1].cancel()
    queue.fail(TransactionAborted("why", retryable=True))
    assert not queue.batches
    for future in (sent[0], sent[2]):
        with pytest.raises(TransactionAborted, match="why") as raised:
            future.result()
        assert raised.value.retryable


async def test_records_are_not_added_to_user_batch() -> None:
    queue, _ = queue_with(0)
    batch = Batch(OPTIONS)
    batch.append(value=b"a")
    batch.append(value=b"b")
    whole = queue.append_batch(batch)
    queue.append(record(), OPTIONS)
    assert [parcel.batch.record_count() for parcel in queue.batches] == [2, 1]
    assert queue.acknowledge(4, -1, NO_LOG_START) == ""
    assert whole.result().offset == 4


def test_batch_accepts_records_that_fit_and_is_sent_once() -> None:
    batch = Batch(OPTIONS)
    assert batch.append(key=b"large", value=b"x" * 900) is not None, "the first always has room"
    assert batch.append(value=b"y") is None and batch.closed()
    assert batch.record_count() == 1 and batch.size() > 900
    with pytest.raises(TransactionError, match="value must be bytes, a str or None, not a dict"):
        Batch(OPTIONS).append(value={})  # type: ignore[arg-type]
    batch._hand_over()
    with pytest.raises(TransactionError, match="was sent before"):
        batch._hand_over()


def test_closed_batch_accepts_no_records() -> None:
    batch = Batch(OPTIONS)
    batch.close()
    assert batch.append(value=b"x") is None and batch.record_count() == 0


@pytest.mark.parametrize(
    ("key", "java"),
    [(b"21", -973932308), (b"foobar", -790332482), (b"a-little-bit-long-string", -985981536)],
)
def test_key_partitioning_matches_java_client(key: bytes, java: int) -> None:
    """The hashes are those of `UtilsTest.testMurmur2` in Apache Kafka."""
    assert partition_for_key(key, range(1000), "murmur2_random") == (java & 0x7FFFFFFF) % 1000


def test_record_without_key_uses_any_partition() -> None:
    assert partition_for_key(None, [3], "murmur2_random") is None
    assert partition_for_key(None, [3], "consistent_random") is None
    assert partition_for_key(b"", [3], "consistent_random") is None


def test_definite_error_fails_and_others_are_retried() -> None:
    assert most_severe_code([0, 0]) == KafkaErrorCode.NONE
    assert (
        most_severe_code([0, KafkaErrorCode.NOT_ENOUGH_REPLICAS])
        == KafkaErrorCode.NOT_ENOUGH_REPLICAS
    )
    assert (
        most_severe_code(
            [KafkaErrorCode.OPERATION_NOT_ATTEMPTED, KafkaErrorCode.TOPIC_AUTHORIZATION_FAILED]
        )
        == 29
    )
    assert most_severe_code([KafkaErrorCode.NOT_COORDINATOR, 12345]) == 12345


@pytest.mark.parametrize(
    ("code", "part", "retryable"),
    [
        (KafkaErrorCode.MESSAGE_TOO_LARGE, "max.message.bytes", False),
        (KafkaErrorCode.TOPIC_AUTHORIZATION_FAILED, "grant WRITE and DESCRIBE on the topic", False),
        (KafkaErrorCode.TRANSACTIONAL_ID_AUTHORIZATION_FAILED, "prefix 'sp:'", False),
        (KafkaErrorCode.INVALID_PRODUCER_EPOCH, "was ended, or lost", True),
        (KafkaErrorCode.PRODUCER_FENCED, "was ended, or lost", True),
        (KafkaErrorCode.ILLEGAL_GENERATION, "no longer a member of its group", False),
        (12345, "error 12345", False),
    ],
)
def test_rejection_gives_reason_and_retryability(code: int, part: str, retryable: bool) -> None:
    assert code not in RETRIABLE_ERRORS
    refused = abort_error("t[0]", code)
    assert part in str(refused) and "t[0]" in str(refused)
    assert refused.retryable is retryable


def test_options_are_validated_together(monkeypatch: pytest.MonkeyPatch) -> None:
    assert ProducerOptions().check("events").codec == 0
    assert ProducerOptions(compression_type="gzip").check("events").codec == 1
    monkeypatch.setattr(aiokafka_compat, "can_compress", lambda kind: False)
    with pytest.raises(ConfigurationError, match="zstd compression is not installed: pip install"):
        ProducerOptions(compression_type="zstd").check("events")
