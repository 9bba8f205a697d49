"""Requests use exactly the chosen version, and all error codes in responses are found."""

from __future__ import annotations

from types import SimpleNamespace

import pytest

from syncpoint.coordinator.errors import ProtocolError
from syncpoint.participants.kafka.client import cluster, codec, requests
from syncpoint.participants.kafka.client.requests import UnsupportedApiVersion, error_codes
from syncpoint.participants.kafka.twophase.completion import KafkaBranchToken, WrittenRange


def test_request_version_is_never_negotiated() -> None:
    """A broker that prefers EndTxn v5 receives v0; one without v0 receives nothing."""
    request = requests.end_transaction("sp:x", 17, 3, commit=True)
    assert request.codec.version == 0
    request.check_supported({26: (0, 5)})
    for versions in ({26: (1, 5)}, {25: (0, 5)}, {}):
        with pytest.raises(UnsupportedApiVersion, match="EndTxn v0"):
            request.check_supported(versions)


def test_end_txn_wire_format() -> None:
    encoded = requests.end_transaction("sp:x", 17, 3, commit=True).content
    assert encoded == b"\x00\x04sp:x" + (17).to_bytes(8) + (3).to_bytes(2) + b"\x01"


def test_nested_error_codes_are_found() -> None:
    added = codec.AddPartitionsResponse([("a", [(0, 0), (1, 3)]), ("b", [(0, 16)])])
    described = SimpleNamespace(transaction_states=[(15, "sp:x", "", 0, 0, 0, 0, [])])
    listed = SimpleNamespace(error_code=14, transaction_states=[("sp:x", 17, "Ongoing")])
    taken = SimpleNamespace(errors=[("a", [(0, 22)])])
    responses = (
        codec.EndTxnResponse(51),
        codec.InitProducerIdResponse(16, -1, -1),
        added,
        described,
        listed,
        taken,
    )
    assert [error_codes(response) for response in responses] == [
        [51],
        [16],
        [0, 3, 16],
        [15],
        [14],
        [22],
    ]


def test_transactional_id_hash_matches_brokers() -> None:
    """Match Kafka's `Utils.abs("...".hashCode())`. Half of all strings have a negative hash."""
    assert cluster._java_string_hash("hello") == 99162322
    assert cluster._java_string_hash("events") == 1291329255
    assert cluster._java_string_hash("polygenelubricants") == 0
    assert cluster._java_string_hash("") == 0


def test_tokens() -> None:
    token = KafkaBranchToken(
        17, 3, (WrittenRange("transfers", 0, 100, 2), WrittenRange("transfers", 1, -1, 1))
    )
    assert KafkaBranchToken.decode(token.encode()) == token
    assert len(token.encode()) < 50
    assert KafkaBranchToken.decode(b"") is None
    for wrong in (b"\x01", b"{}", b"\x92\x01"):
        with pytest.raises(ProtocolError, match="is not a token of a Kafka branch"):
            KafkaBranchToken.decode(wrong)
