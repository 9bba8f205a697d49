"""Specialized codecs for the requests that every transaction sends.

The declarative codecs of `schema_types` are several times slower and are used for all other
requests. The layouts follow Kafka's protocol guide; a unit test compares them with aiokafka's.
"""

from __future__ import annotations

import struct
from collections.abc import Callable, Iterable, Mapping
from typing import Any, NamedTuple

CLIENT = b"syncpoint"

_HEAD = struct.Struct(">ihhi")
_LENGTH = struct.Struct(">h")
_SENDER = _LENGTH.pack(len(CLIENT)) + CLIENT
_HEAD_BYTES = _HEAD.size - 4 + len(_SENDER)  # the size field excludes itself
_COUNT = struct.Struct(">i")
_PRODUCER = struct.Struct(">qh")
_END = struct.Struct(">qh?")
_ACKNOWLEDGED = struct.Struct(">hii")
_BATCH = struct.Struct(">ii")
_ENDED = struct.Struct(">h")
_BEGUN = struct.Struct(">hqh")
_ADDED = struct.Struct(">ih")
_WRITTEN = struct.Struct(">ihqqq")
_ALL_IN_SYNC = -1

_BODY = 4
"""Offset of a response's body, after the correlation id."""
_BEHIND_THROTTLE = _BODY + 4


class Form(NamedTuple):
    """Codec for one version of one API. `write` takes request fields, `read` a whole response.

    `throttle_offset` locates `throttle_time_ms` in the response, or is None if it has none.
    """

    key: int
    version: int
    write: Callable[..., bytes]
    read: Callable[[bytes], Any]
    is_flexible: bool = False
    throttle: int | None = _BODY


def framed(codec: Form, correlation_id: int, content: bytes) -> bytes:
    """Prefix an encoded request body with its size and request header."""
    if codec.is_flexible:
        content = b"\0" + content  # no tags
    header = _HEAD.pack(_HEAD_BYTES + len(content), codec.key, codec.version, correlation_id)
    return header + _SENDER + content


def silenced_ms(codec: Form, response: bytes) -> int:
    """Return for how long the broker mutes the connection after this response (KIP-219)."""
    if codec.throttle is None:
        return 0
    milliseconds: int = _COUNT.unpack_from(response, codec.throttle)[0]
    return milliseconds


class Ended(NamedTuple):
    error_code: int


class Begun(NamedTuple):
    error_code: int
    producer_id: int
    producer_epoch: int


class Added(NamedTuple):
    """AddPartitionsToTxn response. `errors` has (partition, code) pairs for each topic."""

    errors: list[tuple[str, list[tuple[int, int]]]]


class Produced(NamedTuple):
    """Produce response.

    `topics` has (partition, code, base offset, append time, log start offset) for each topic.
    """

    topics: list[tuple[str, list[tuple[int, int, int, int, int]]]]


def _text(text: str) -> bytes:
    encoded = text.encode()
    return _LENGTH.pack(len(encoded)) + encoded


def _begin(transactional_id: str, timeout_ms: int) -> bytes:
    return _text(transactional_id) + _COUNT.pack(timeout_ms)


def _add(
    transactional_id: str, producer_id: int, epoch: int, topics: Mapping[str, Iterable[int]]
) -> bytes:
    parts = [_text(transactional_id), _PRODUCER.pack(producer_id, epoch), _COUNT.pack(len(topics))]
    for topic, partitions in topics.items():
        numbers = list(partitions)
        parts += _text(topic), _COUNT.pack(len(numbers)), *map(_COUNT.pack, numbers)
    return b"".join(parts)


def _end(transactional_id: str, producer_id: int, epoch: int, commit: bool) -> bytes:
    return _text(transactional_id) + _END.pack(producer_id, epoch, commit)


def _produce(
    transactional_id: str, timeout_ms: int, topics: Mapping[str, Iterable[tuple[int, bytes]]]
) -> bytes:
    parts = [
        _text(transactional_id),
        _ACKNOWLEDGED.pack(_ALL_IN_SYNC, timeout_ms, len(topics)),
    ]
    for topic, batches in topics.items():
        topic_batches = list(batches)
        parts += _text(topic), _COUNT.pack(len(topic_batches))
        for partition, batch in topic_batches:
            parts += _BATCH.pack(partition, len(batch)), batch
    return b"".join(parts)


def _read_topics(response: bytes, position: int, row: struct.Struct) -> list[tuple[str, list[Any]]]:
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


BEGIN = Form(22, 0, _begin, lambda data: Begun(*_BEGUN.unpack_from(data, _BEHIND_THROTTLE)))

ADD = Form(24, 0, _add, lambda data: Added(_read_topics(data, _BEHIND_THROTTLE, _ADDED)))

END = Form(26, 0, _end, lambda data: Ended(*_ENDED.unpack_from(data, _BEHIND_THROTTLE)))
"""EndTxn v0. Version 5 may wedge an id if `transaction.version` is below 2 (KIP-890)."""

PRODUCE = Form(
    0,
    7,
    _produce,
    lambda data: Produced(_read_topics(data, _BODY, _WRITTEN)),
    throttle=-_COUNT.size,
)
