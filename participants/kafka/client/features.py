"""Decode a cluster's finalized feature levels (KIP-584).

They are a tagged field of the ApiVersions v3 response, whose header has no tagged fields.
"""

from __future__ import annotations

from collections.abc import Mapping
from io import BytesIO
from typing import NamedTuple

from .codec import MessageCodec
from .schema_types import INT16, INT32, TEXT, define_message, read_varint, skip_tags

TRANSACTION_VERSION = "transaction.version"
"""From level 2, each transaction of a transactional id has its own epoch (KIP-890)."""

_FINALIZED_FEATURES_TAG = 2


class FeaturesResponse(NamedTuple):
    error_code: int
    levels: Mapping[str, int]


def _decode_features(response: bytes) -> FeaturesResponse:
    stream = BytesIO(response)
    stream.seek(INT32.size)  # correlation id
    (code,) = INT16.unpack(stream.read(INT16.size))
    for _ in range(read_varint(stream) - 1):
        stream.seek(3 * INT16.size, 1)  # API key, min version, max version
        skip_tags(stream)
    stream.seek(INT32.size, 1)  # throttle_time_ms
    levels: dict[str, int] = {}
    for _ in range(read_varint(stream)):
        tag, size = read_varint(stream), read_varint(stream)
        content = BytesIO(stream.read(size))
        if tag == _FINALIZED_FEATURES_TAG:
            for _ in range(read_varint(content) - 1):
                name = content.read(read_varint(content) - 1).decode()
                (levels[name],) = INT16.unpack(content.read(INT16.size))
                content.seek(INT16.size, 1)
                skip_tags(content)
    return FeaturesResponse(code, levels)


_api_versions = define_message(
    18, 3, {"client_software_name": TEXT, "client_software_version": TEXT}, {}
)
FEATURES = MessageCodec(
    _api_versions.key,
    _api_versions.version,
    _api_versions.write,
    _decode_features,
    is_flexible=True,
    throttle_offset=None,
)
