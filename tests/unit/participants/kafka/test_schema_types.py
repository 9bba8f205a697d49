"""Encoding and decoding of flexible-version messages (KIP-482)."""

from __future__ import annotations

import pytest

from syncpoint.participants.kafka.client.schemas import BOOLEAN, INT16, INT64, TEXT, define_message

FIELDS = {"name": TEXT, "rows": [{"at": INT64, "is_new": BOOLEAN}], "codes": [INT16]}
ECHO = define_message(1, 2, FIELDS, FIELDS)
NUMBER = b"\0\0\x12\x67"
TAGS = b"\x02" + b"\x00\x03abc" + b"\x81\x01\x00"
"""Two unknown tagged fields: tag 0 with three bytes, and tag 129 with none."""


def test_request_encoding() -> None:
    row = (7).to_bytes(8) + b"\1" + b"\0"
    codes = b"\x03" + b"\0\x05" + b"\xff\xff"
    assert ECHO.write("ü", [(7, True)], [5, -1]) == b"\x03\xc3\xbc" + b"\x02" + row + codes + b"\0"
    assert ECHO.write(None, None, []) == b"\0\0\x01\0"


@pytest.mark.parametrize("length", [0, 1, 126, 127, 128, 16382, 16383, 100_000])
def test_lengths_of_every_size(length: int) -> None:
    response = ECHO.read(NUMBER + b"\0" + ECHO.write("x" * length, [], [3] * length))
    assert response == ("x" * length, [], [3] * length)


def test_unknown_tags_are_skipped_everywhere() -> None:
    row = (7).to_bytes(8) + b"\1" + TAGS
    response = ECHO.read(NUMBER + TAGS + b"\x02a" + b"\x03" + row + row + b"\0" + TAGS)
    assert response.name == "a" and response.codes is None
    assert [(each.at, each.is_new) for each in response.rows] == [(7, True), (7, True)]


def test_request_requires_all_fields() -> None:
    with pytest.raises(ValueError, match="shorter"):
        ECHO.write("a", [])
