"""Specialized codecs for the requests that every transaction sends.

The declarative codecs of `schemas` are several times slower and are used for all other
requests. The layouts follow Kafka's protocol guide; a unit test compares them with aiokafka's.
"""

from __future__ import annotations

import struct
from collections.abc import Callable, Iterable, Mapping
from functools import lru_cache
from typing import Any, NamedTuple

CLIENT_ID = b"syncpoint"

_REQUEST_HEADER = struct.Struct(">ihhi")
_LENGTH = struct.Struct(">h")
_ENCODED_CLIENT_ID = _LENGTH.pack(len(CLIENT_ID)) + CLIENT_ID
_HEADER_BYTES = _REQUEST_HEADER.size - 4 + len(_ENCODED_CLIENT_ID)  # the size field excludes itself
_COUNT = struct.Struct(">i")
_PRODUCER = struct.Struct(">qh")
_END_TXN_FIELDS = struct.Struct(">qh?")
_PRODUCE_FIELDS = struct.Struct(">hii")
_BATCH = struct.Struct(">ii")
_END_TXN_RESULT = struct.Struct(">h")
_INIT_PRODUCER_RESULT = struct.Struct(">hqh")
_ADD_PARTITION_RESULT = struct.Struct(">ih")
_PRODUCE_RESULT = struct.Struct(">ihqqq")
_ACKS_ALL = -1

_BODY_OFFSET = 4
"""Offset of a response's body, after the correlation id."""
_AFTER_THROTTLE = _BODY_OFFSET + 4


class MessageCodec(NamedTuple):
    """Codec for one version of one API. `write` takes request fields, `read` a whole response.

    `throttle_offset` locates `throttle_time_ms` in the response, or is None if it has none.
    """

    key: int
    version: int
    write: Callable[..., bytes]
    read: Callable[[bytes], Any]
    is_flexible: bool = False
    throttle_offset: int | None = _BODY_OFFSET


def cache_decoding(codec: MessageCodec, size: int) -> MessageCodec:
    """Return a codec that reuses the result for an identical response. Do not modify a result."""

    @lru_cache(size)
    def read_body(body: bytes) -> Any:
        return codec.read(bytes(_BODY_OFFSET) + body)

    return codec._replace(read=lambda response: read_body(bytes(response[_BODY_OFFSET:])))


def frame_request(codec: MessageCodec, correlation_id: int, content: bytes) -> bytes:
    """Prefix an encoded request body with its size and request header."""
    if codec.is_flexible:
        content = b"\0" + content  # no tags
    header = _REQUEST_HEADER.pack(
        _HEADER_BYTES + len(content), codec.key, codec.version, correlation_id
    )
    return header + _ENCODED_CLIENT_ID + content


def read_throttle_ms(codec: MessageCodec, response: bytes) -> int:
    """Return for how long the broker mutes the connection after this response (KIP-219)."""
    if codec.throttle_offset is None:
        return 0
    milliseconds: int = _COUNT.unpack_from(response, codec.throttle_offset)[0]
    return milliseconds


class EndTxnResponse(NamedTuple):
    error_code: int


class InitProducerIdResponse(NamedTuple):
    error_code: int
    producer_id: int
    producer_epoch: int


class AddPartitionsResponse(NamedTuple):
    """AddPartitionsToTxn response. `errors` has (partition, code) pairs for each topic."""

    errors: list[tuple[str, list[tuple[int, int]]]]


class ProduceResponse(NamedTuple):
    """Produce response.

    `topics` has (partition, code, base offset, append time, log start offset) for each topic.
    """

    topics: list[tuple[str, list[tuple[int, int, int, int, int]]]]


def _encode_string(text: str) -> bytes:
    encoded = text.encode()
    return _LENGTH.pack(len(encoded)) + encoded


def _encode_init_producer_id(transactional_id: str, timeout_ms: int) -> bytes:
    return _encode_string(transactional_id) + _COUNT.pack(timeout_ms)


def _encode_add_partitions(
    transactional_id: str, producer_id: int, epoch: int, topics: Mapping[str, Iterable[int]]
) -> bytes:
    parts = [
        _encode_string(transactional_id),
        _PRODUCER.pack(producer_id, epoch),
        _COUNT.pack(len(topics)),
    ]
    for topic, partitions in topics.items():
        numbers = list(partitions)
        parts += _encode_string(topic), _COUNT.pack(len(numbers)), *map(_COUNT.pack, numbers)
    return b"".join(parts)


def _encode_end_txn(transactional_id: str, producer_id: int, epoch: int, commit: bool) -> bytes:
    return _encode_string(transactional_id) + _END_TXN_FIELDS.pack(producer_id, epoch, commit)


def _encode_produce(
    transactional_id: str, timeout_ms: int, topics: Mapping[str, Iterable[tuple[int, bytes]]]
) -> bytes:
    parts = [
        _encode_string(transactional_id),
        _PRODUCE_FIELDS.pack(_ACKS_ALL, timeout_ms, len(topics)),
    ]
    for topic, batches in topics.items():
        topic_batches = list(batches)
        parts += _encode_string(topic), _COUNT.pack(len(topic_batches))
        for partition, batch in topic_batches:
            parts += _BATCH.pack(partition, len(batch)), batch
    return b"".join(parts)


def _decode_topics(
    response: bytes, position: int, row: struct.Struct
) -> list[tuple[str, list[Any]]]:
    """Decode an array of topics, each with one fixed-size `row` per partition."""
    (count,) = _COUNT.unpack_from(response, position)
    position += _COUNT.size
    topics = []
    for _ in range(count):
        (length,) = _LENGTH.unpack_from(response, position)
        begin = position + _LENGTH.size
        end = begin + length
        (rows,) = _COUNT.unpack_from(response, end)
        first = end + _COUNT.size
        position = first + rows * row.size
        topics.append(
            (response[begin:end].decode(), list(row.iter_unpack(response[first:position])))
        )
    return topics


INIT_PRODUCER_ID = MessageCodec(
    22,
    0,
    _encode_init_producer_id,
    lambda data: InitProducerIdResponse(*_INIT_PRODUCER_RESULT.unpack_from(data, _AFTER_THROTTLE)),
)

ADD_PARTITIONS_TO_TXN = MessageCodec(
    24,
    0,
    _encode_add_partitions,
    lambda data: AddPartitionsResponse(
        _decode_topics(data, _AFTER_THROTTLE, _ADD_PARTITION_RESULT)
    ),
)

END_TXN = MessageCodec(
    26,
    0,
    _encode_end_txn,
    lambda data: EndTxnResponse(*_END_TXN_RESULT.unpack_from(data, _AFTER_THROTTLE)),
)
"""EndTxn v0. Version 5 may wedge an id if `transaction.version` is below 2 (KIP-890)."""

PRODUCE = MessageCodec(
    0,
    7,
    _encode_produce,
    lambda data: ProduceResponse(_decode_topics(data, _BODY_OFFSET, _PRODUCE_RESULT)),
    throttle_offset=-_COUNT.size,
)
