"""Conclusions from the xids that a server assigned in each of its incarnations."""

from __future__ import annotations

import pytest

from syncpoint.coordinator.errors import ConfigurationError
from syncpoint.participants.postgres.sql.incarnations import (
    FetchIncarnation,
    IncarnationTracker,
    are_different_servers,
)
from syncpoint.participants.postgres.sql.statements import PostgresBranchToken, PostgresServerInfo
from tests.support.virtual_time import virtual_clock

pytestmark = virtual_clock

SYSTEM = 7


def server_info(
    incarnation: int, next_number: int, timeline: int = 1, system: int = SYSTEM
) -> PostgresServerInfo:
    return PostgresServerInfo(
        False, system, timeline, "on", 10, "shop", 1, 1, incarnation, next_number
    )


def token(number: int, incarnation: int, timeline: int = 1) -> PostgresBranchToken:
    return PostgresBranchToken(number, SYSTEM, timeline, incarnation)


def tracker_for(
    *greetings: PostgresServerInfo, promised: PostgresBranchToken | None = None
) -> IncarnationTracker:
    """Build one process's view of the incarnations. Its branches voted in the first."""
    tracker = IncarnationTracker()
    for number, each in enumerate(greetings):
        tracker.observe(each)
        if number == 0 and promised is not None:
            tracker.record_prepared(promised)
    return tracker


@pytest.mark.parametrize(
    ("voted", "now", "lost"),
    [
        (
            token(120, incarnation=1),
            server_info(1, 100),
            False,
        ),  # still running, with no checkpoint since
        (token(120, incarnation=1), server_info(2, 121), False),  # restarted
        (token(120, incarnation=1), server_info(2, 120), True),
        (token(120, incarnation=1), server_info(2, 90), True),
        (
            token(120, incarnation=1),
            server_info(2, 90, timeline=2),
            False,
        ),  # promoted: detected by other means
        (token(120, incarnation=0), server_info(2, 90), False),  # voted under an earlier version
        (
            token(120, incarnation=1),
            server_info(0, 0),
            False,
        ),  # the role lacks the privilege to query it
    ],
)
def test_xid_that_server_never_had_is_detected(
    voted: PostgresBranchToken, now: PostgresServerInfo, lost: bool
) -> None:
    tracker = tracker_for(server_info(2, 500), now) if now.incarnation == 2 else tracker_for(now)
    assert tracker.has_lost(voted, now) is lost


def test_stored_history_informs_later_process() -> None:
    kept, is_behind = tracker_for(server_info(1, 100), promised=token(120, incarnation=1)).recall(
        ""
    )
    assert not is_behind
    assert tracker_for(server_info(1, 100)).recall(kept) == (kept, False)
    assert not tracker_for(server_info(2, 121)).recall(kept)[1]
    assert not tracker_for(server_info(2, 90, timeline=2)).recall(kept)[1]
    assert not tracker_for(server_info(2, 90, system=8)).recall(kept)[1]
    assert tracker_for(server_info(0, 0)).recall(kept) == (kept, False)
    after, is_behind = tracker_for(server_info(2, 90)).recall(kept)
    assert is_behind
    # Stored once. A process that starts after more checkpoints still knows where that incarnation
    # began.
    late = tracker_for(server_info(2, 700))
    assert not late.has_lost(token(120, incarnation=1), server_info(2, 700))
    assert not late.recall(after)[1] and late.has_lost_on_latest(token(120, incarnation=1))
    # A process that has not yet noticed the new incarnation changes nothing.
    assert tracker_for(server_info(1, 100)).recall(after) == (after, False)
    # Another process missed a short incarnation, and was the first to report the next one.
    kept = tracker_for(server_info(1, 100), server_info(3, 140)).recall(kept)[0]
    assert tracker_for(server_info(1, 100), server_info(2, 130), server_info(3, 140)).recall(
        kept
    ) == (kept, False)
    # A process that was running throughout detects it without the log.
    assert tracker_for(
        server_info(1, 100), server_info(2, 90), promised=token(120, incarnation=1)
    ).recall("")[1]
    assert not tracker_for(server_info(2, 90)).recall("damaged")[1]


@pytest.mark.parametrize(
    ("one", "other", "apart"),
    [
        ([1, 1], [2], True),
        ([1, 1], [1], False),
        ([1, 2], [2], False),  # the same server, restarted in between
        ([1, 2, 3], [1, 3], False),
        ([1, 3, 3], [2, 2], True),
        ([0, 0], [0], None),  # a role lacks the privilege to query it
        ([1, 1], [0], None),
    ],
)
async def test_cloned_servers_with_shared_history(
    one: list[int], other: list[int], apart: bool | None
) -> None:
    def fetcher_for(incarnations: list[int]) -> FetchIncarnation:
        async def fetch() -> int:
            return incarnations.pop(0)

        return fetch

    comparing = are_different_servers("'a' and 'b'", fetcher_for(one), fetcher_for(other))
    if apart is None:
        with pytest.raises(ConfigurationError, match="'a' and 'b' are one database, or on two"):
            await comparing
    else:
        assert await comparing is apart
