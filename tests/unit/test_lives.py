"""Conclusions from the xids that a server assigned in each of its incarnations."""

from __future__ import annotations

import pytest

from syncpoint.coordinator.errors import ConfigurationError
from syncpoint.participants.postgres.twophase.clones import FetchIncarnation, are_different_servers
from syncpoint.participants.postgres.twophase.incarnations import IncarnationTracker
from syncpoint.participants.postgres.twophase.statements import (
    PostgresBranchToken,
    PostgresServerInfo,
)

SYSTEM = 7


def greeting(
    life: int, next_number: int, timeline: int = 1, system: int = SYSTEM
) -> PostgresServerInfo:
    return PostgresServerInfo(False, system, timeline, "on", 10, "shop", 1, 1, life, next_number)


def token(number: int, life: int, timeline: int = 1) -> PostgresBranchToken:
    return PostgresBranchToken(number, SYSTEM, timeline, life)


def lives(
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
        (token(120, life=1), greeting(1, 100), False),  # still running, with no checkpoint since
        (token(120, life=1), greeting(2, 121), False),  # restarted
        (token(120, life=1), greeting(2, 120), True),
        (token(120, life=1), greeting(2, 90), True),
        (
            token(120, life=1),
            greeting(2, 90, timeline=2),
            False,
        ),  # promoted: detected by other means
        (token(120, life=0), greeting(2, 90), False),  # voted under an earlier version
        (token(120, life=1), greeting(0, 0), False),  # the role lacks the privilege to query it
    ],
)
def test_what_a_server_never_had(
    voted: PostgresBranchToken, now: PostgresServerInfo, lost: bool
) -> None:
    tracker = lives(greeting(2, 500), now) if now.incarnation == 2 else lives(now)
    assert tracker.has_lost(voted, now) is lost


def test_what_the_log_keeps_tells_a_later_process() -> None:
    kept, is_behind = lives(greeting(1, 100), promised=token(120, life=1)).recall("")
    assert not is_behind
    assert lives(greeting(1, 100)).recall(kept) == (kept, False)
    assert not lives(greeting(2, 121)).recall(kept)[1]
    assert not lives(greeting(2, 90, timeline=2)).recall(kept)[1]
    assert not lives(greeting(2, 90, system=8)).recall(kept)[1]
    assert lives(greeting(0, 0)).recall(kept) == (kept, False)
    after, is_behind = lives(greeting(2, 90)).recall(kept)
    assert is_behind
    # Stored once. A process that starts after more checkpoints still knows where that incarnation
    # began.
    late = lives(greeting(2, 700))
    assert not late.has_lost(token(120, life=1), greeting(2, 700))
    assert not late.recall(after)[1] and late.has_lost_on_latest(token(120, life=1))
    # A process that has not yet noticed the new incarnation changes nothing.
    assert lives(greeting(1, 100)).recall(after) == (after, False)
    # Another process missed a short incarnation, and was the first to report the next one.
    kept = lives(greeting(1, 100), greeting(3, 140)).recall(kept)[0]
    assert lives(greeting(1, 100), greeting(2, 130), greeting(3, 140)).recall(kept) == (kept, False)
    # A process that was running throughout detects it without the log.
    assert lives(greeting(1, 100), greeting(2, 90), promised=token(120, life=1)).recall("")[1]
    assert not lives(greeting(2, 90)).recall("damaged")[1]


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
async def test_two_servers_with_one_past(
    one: list[int], other: list[int], apart: bool | None
) -> None:
    def asking(lives: list[int]) -> FetchIncarnation:
        async def ask() -> int:
            return lives.pop(0)

        return ask

    comparing = are_different_servers("'a' and 'b'", asking(one), asking(other))
    if apart is None:
        with pytest.raises(ConfigurationError, match="'a' and 'b' are one database, or on two"):
            await comparing
    else:
        assert await comparing is apart
