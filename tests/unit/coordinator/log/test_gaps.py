"""Reading a range around its gaps."""

from __future__ import annotations

from itertools import combinations

import pytest

from syncpoint.coordinator.log.kv.gaps import MAX_GAPS, choose_gaps, join_results, split_read
from syncpoint.coordinator.log.kv.store import KeyRange
from syncpoint.coordinator.stores.evaluation import KVSnapshot
from syncpoint.coordinator.stores.operations import Get, KeyValue, KVTransaction

KEYS = [b"%d" % number for number in range(10)]
GAPS = [KeyRange(b"1", b"3"), KeyRange(b"3", b"4"), KeyRange(b"6", b"7")]
OUTSIDE = [b"0", b"4", b"5", b"7", b"8", b"9"]


def read(keys, *gets):
    snapshot = KVSnapshot({key: KeyValue(key, b"", 1, 1, 1) for key in keys}, {})
    return snapshot.perform(KVTransaction(then=gets), 0).results


@pytest.mark.parametrize("options", [{}, {"limit": 1}, {"limit": 3}, {"count_only": True}])
def test_split_read_omits_exactly_the_gaps(options):
    for start, end in combinations(KEYS, 2):
        get = Get(start, end, **options)
        (expected,) = read(OUTSIDE, get)
        result = join_results(get, read(KEYS, *split_read(get, GAPS)))
        assert (result.pairs, result.more) == (expected.pairs, expected.more)
        assert result.more or result.count == expected.count


def test_gaps_exclude_the_given_times():
    assert sorted(choose_gaps([0, 5, 5, 6, 9], 9)) == [(1, 5), (7, 9)]


def test_gaps_include_a_recent_period_that_is_shorter_than_old_ones():
    hours = range(0, 20 * 3_600_000, 3_600_000)
    end_ms = hours[-1] + 1_800_000
    gaps = choose_gaps([*hours, end_ms], end_ms)
    assert len(gaps) == MAX_GAPS and (hours[-1] + 1, end_ms) in gaps
