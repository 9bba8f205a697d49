"""Plan range reads for ZooKeeper and Consul, which list keys only in whole buckets. No I/O."""

from __future__ import annotations

from typing import NamedTuple

from .evaluation import AccessSet, KeyRange

_ID_TABLES = (
    "record", "left", "claimed", "attempted", "run", "entry", "going", "ended", "awaiting",
)  # fmt: skip
BUCKET_DIGITS = {**dict.fromkeys(_ID_TABLES, 9), "ending": 11, "gone": 11, "due": 11}
"""Timestamp digits that name a bucket. It spans 4 seconds for ids, and otherwise 17 minutes.

They are part of the stored key names in ZooKeeper and Consul."""
SMALL_TABLE = 256
"""Number of buckets up to which listing all of them costs less than avoiding it."""
_GROWTH = 4


class RangeRead(NamedTuple):
    """The required part of a range: `limit` + 1 keys (all if 0), with or without values."""

    limit: int
    needs_values: bool


def plan_reads(access: AccessSet) -> dict[KeyRange, RangeRead]:
    """Return one read for each distinct range, which satisfies all operations on it."""
    reads = dict.fromkeys(access.locked_ranges, RangeRead(0, True))
    for get in access.range_reads:
        limit = 0 if get.count_only else get.limit
        needs_values = not (get.keys_only or get.count_only)
        if (other := reads.get((get.key, get.end))) is not None:
            limit = max(limit, other.limit) if limit and other.limit else 0
            needs_values = needs_values or other.needs_values
        reads[get.key, get.end] = RangeRead(limit, needs_values)
    return reads


def choose_batch(buckets_read: int, keys_found: int, limit: int, maximum: int) -> int:
    """Estimate from the density so far how many more buckets hold more than `limit` keys."""
    if not limit:
        return maximum
    batch = _GROWTH * buckets_read
    if keys_found:
        batch = min(batch, (limit + 1 - keys_found) * buckets_read // keys_found + 1)
    return max(1, min(batch, maximum))
