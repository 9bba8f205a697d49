"""The hand-written Kafka codecs agree with aiokafka's."""

from __future__ import annotations

from typing import Any

import pytest
from aiokafka.protocol.coordination import FindCoordinatorRequest_v1
from aiokafka.protocol.metadata import MetadataRequest_v5
from aiokafka.protocol.offset import OffsetRequest_v2
from aiokafka.protocol.produce import ProduceRequest_v7
from aiokafka.protocol.transaction import (
    AddOffsetsToTxnRequest_v0,
    AddPartitionsToTxnRequest_v0,
    EndTxnRequest_v0,
    InitProducerIdRequest_v0,
)

from syncpoint.participants.kafka.client import requests
from syncpoint.participants.kafka.client.codec import frame_request
from syncpoint.participants.kafka.client.requests import KafkaRequest

PRODUCER = "sp:ü", 2**62, 2**15 - 1
NUMBER = 4711


@pytest.mark.parametrize(
    ("request_", "same"),
    [
        (requests.init_producer_id("sp:ü", 2**31 - 1), InitProducerIdRequest_v0("sp:ü", 2**31 - 1)),
        (
            requests.add_partitions(*PRODUCER, {"a": [0, 7], "bc": range(3)}),
            AddPartitionsToTxnRequest_v0(*PRODUCER, [("a", [0, 7]), ("bc", [0, 1, 2])]),
        ),
        (requests.add_partitions(*PRODUCER, {}), AddPartitionsToTxnRequest_v0(*PRODUCER, [])),
        (requests.end_transaction(*PRODUCER, commit=True), EndTxnRequest_v0(*PRODUCER, True)),
        (requests.end_transaction(*PRODUCER, commit=False), EndTxnRequest_v0(*PRODUCER, False)),
        (
            requests.produce("sp:x", {"a": [(0, b"one"), (2, b"")], "b": [(1, b"two" * 99)]}, 5000),
            ProduceRequest_v7(
                "sp:x", -1, 5000, [("a", [(0, b"one"), (2, b"")]), ("b", [(1, b"two" * 99)])]
            ),
        ),
        (
            requests.add_offsets(*PRODUCER, "readers"),
            AddOffsetsToTxnRequest_v0(*PRODUCER, "readers"),
        ),
        (requests.find_coordinator("ü", is_group=True), FindCoordinatorRequest_v1("ü", 0)),
        (requests.find_coordinator("sp", is_group=False), FindCoordinatorRequest_v1("sp", 1)),
        (requests.metadata(["a", "ü"], create=True), MetadataRequest_v5(["a", "ü"], True)),
        (requests.all_topics_metadata(), MetadataRequest_v5(None, False)),
        (
            requests.list_offsets({"a": [0, 7]}, requests.EARLIEST, committed=True),
            OffsetRequest_v2(-1, 1, [("a", [(0, -2), (7, -2)])]),
        ),
    ],
    ids=lambda each: each.name if isinstance(each, KafkaRequest) else "",
)
def test_requests_match_aiokafka(request_: KafkaRequest, same: Any) -> None:
    form = request_.codec
    assert (form.key, form.version) == (same.API_KEY, same.API_VERSION)
    header = same.build_request_header(correlation_id=NUMBER, client_id="syncpoint")
    expected = header.encode() + same.encode()
    assert frame_request(form, NUMBER, request_.content) == len(expected).to_bytes(4) + expected


def test_flexible_version_request_matches_aiokafka() -> None:
    """Its header has tagged fields."""
    request = requests.describe_transactions(["sp:x"])
    body = b"\x02\x05sp:x\x00"
    expected = b"\x00\x41\x00\x00" + NUMBER.to_bytes(4) + b"\x00\x09syncpoint\x00" + body
    assert (
        frame_request(request.codec, NUMBER, request.content)
        == len(expected).to_bytes(4) + expected
    )


ADDED = [("a", [(0, 0), (7, 51)]), ("ü", []), ("b", [(1, 3)])]
METADATA = (
    9,
    [(1, "kafka1", 9092, None), (2, "kafka2", 9092, "rack")],
    "of-this-name",
    2,
    [(0, "a", False, [(0, 1, 2, [1, 2], [2], [1])]), (3, "ü", True, [])],
)
PRODUCED = [("a", [(0, 0, 2**40, -1, 5), (2, 46, -1, 17, 0)]), ("ü", [(1, 0, 0, 0, 0)])]


@pytest.mark.parametrize(
    ("request_", "same", "fields"),
    [
        (requests.init_producer_id("", 0), InitProducerIdRequest_v0, (9, 0, 2**62, 3)),
        (requests.init_producer_id("", 0), InitProducerIdRequest_v0, (0, 51, -1, -1)),
        (requests.add_partitions(*PRODUCER, {}), AddPartitionsToTxnRequest_v0, (9, ADDED)),
        (requests.add_partitions(*PRODUCER, {}), AddPartitionsToTxnRequest_v0, (9, [])),
        (requests.end_transaction(*PRODUCER, commit=True), EndTxnRequest_v0, (9, 47)),
        (requests.produce("", {}, 0), ProduceRequest_v7, (PRODUCED, 9)),
        (requests.add_offsets(*PRODUCER, ""), AddOffsetsToTxnRequest_v0, (9, 16)),
        (
            requests.find_coordinator("", is_group=True),
            FindCoordinatorRequest_v1,
            (9, 15, None, -1, "ü", 2**31 - 1),
        ),
        (requests.all_topics_metadata(), MetadataRequest_v5, METADATA),
        (
            requests.list_offsets({}, requests.LATEST),
            OffsetRequest_v2,
            (9, [("a", [(0, 0, -1, 2**40), (7, 3, 5, -1)])]),
        ),
    ],
)
def test_responses_match_aiokafka(
    request_: KafkaRequest, same: Any, fields: tuple[object, ...]
) -> None:
    expected = same.RESPONSE_TYPE(*fields)
    response = request_.codec.read(NUMBER.to_bytes(4) + expected.encode())
    names = response._fields if len(response) < len(fields) else expected.SCHEMA.names
    assert list(response) == [getattr(expected, name) for name in names]
