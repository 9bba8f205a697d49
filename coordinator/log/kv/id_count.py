"""The key `id-count`, by which processes of 0.9.0 limit the number of retained saga ids."""

from __future__ import annotations

import msgspec

from ...stores.operations import Put
from .store import Keyspace

_NEGATIVE_COUNT = msgspec.msgpack.encode([(b"\xfe", 1), (b"\xff", -(2**62))])
"""Two segments of the index `gone/`, each with its last key and its size.

The first covers every id, so no segment is added, and no recount reaches the second.
"""


def put_negative_count(layout: Keyspace) -> Put:
    """Keep 0.9.0 from deleting saga ids early, as it does once `id-count` exceeds a million."""
    return Put(layout.id_count, _NEGATIVE_COUNT)
