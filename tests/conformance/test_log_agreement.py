"""Logs outside of the process answer as the register does, whatever is asked in whatever order."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from random import Random
from typing import Any

import pytest

from syncpoint.coordinator.errors import ProtocolError
from syncpoint.coordinator.log.base import CompletionMark, KeyAttempt, Log, Proposal
from syncpoint.coordinator.log.memory import MemoryLog
from syncpoint.coordinator.log.state import LogState
from syncpoint.coordinator.model import ABORT, Claim, HeldLock, Verdict, id_time_ms
from tests.conformance.log_suite import MEMBER, Place
from tests.conformance.test_log import IMPLEMENTATIONS
from tests.support.comparing import assert_equal

CALLS = 400
KINDS = {"sqlite": 1, "etcd": 20, "postgresql": 20}
"""Of logs, and after how many calls all is compared. The others share all but their clients with
that in etcd, and have one history."""
HISTORIES = [
    *((kind, after, seed) for kind, after in KINDS.items() for seed in range(3)),
    *((kind, 100, 0) for kind in ("consul", "zookeeper", "paxos")),
]


class Asker:
    """Draws calls about a few transactions and keys, so that they meet."""

    def __init__(self, place: Place, draw: Random) -> None:
        self.draw = draw
        self.ids = [place.draw() for _ in range(24)]
        self.decisions = {
            each: (ABORT, place.commit(each, "orders", "stock"), place.delegated(each, "orders"))
            for each in self.ids
        }
        self.strangers = {each: place.branch(each, "orders") for each in self.ids}
        self.claims = [Claim(space, key) for space in ("key", "lock") for key in "éa\U0001f600"]
        self.passed = 0

    def call(self) -> Callable[[Log], Any]:
        """One call, the same for every log; the transactions in use become later ones slowly."""
        draw = self.draw
        self.passed += 1
        first = self.passed * (len(self.ids) - 6) // CALLS
        transaction, other = draw.choices(self.ids[first : first + 6], k=2)
        claims = tuple(draw.choices(self.claims, k=draw.randrange(3)))
        claim = draw.choice(self.claims)
        decision = draw.choice(self.decisions[transaction])
        claims = tuple(each for each in claims if each.space != "lock")
        locks = tuple(HeldLock(each.key, other) for each in draw.choices(self.claims, k=1))
        attachment = draw.choice((b"", b"result"))
        proposal = Proposal(
            transaction, decision, claims, attachment, locks=locks if draw.random() < 0.3 else ()
        )
        answer = draw.choice((Verdict.COMMIT, Verdict.ABORT))
        attempt = KeyAttempt(transaction, draw.randrange(3), MEMBER)
        expected = draw.choice((None, other))
        named = [*self.decisions[transaction][1].named, *self.decisions[transaction][2].named]
        marks = [
            CompletionMark(transaction, each.id)
            for each in (*named, self.strangers[transaction])
            if draw.random() < 0.5
        ]
        draw_after = draw.choice(("", "a", "é"))
        limit, before_ms = draw.randrange(1, 4), id_time_ms(draw.choice(self.ids)) + 1
        horizon = self.ids[draw.randrange(first + 3)]
        calls: list[Callable[[Log], Any]] = [
            lambda log: log.propose(proposal),
            lambda log: log.propose(proposal),
            lambda log: log.record_answer(transaction, answer),
            lambda log: log.name_attempt(claim, attempt, expected),
            lambda log: log.name_attempt(claim, attempt, expected),
            lambda log: log.finish(marks),
            lambda log: log.raise_horizon(horizon),
            lambda log: log.forget(limit, claims_before_ms=before_ms),
            lambda log: log.attempts(claim.space, draw_after, limit),
            lambda log: log.scan(other, limit, unfinished_only=transaction < other),
        ]
        return draw.choice(calls)


async def answered(call: Callable[[Log], Any], log: Log) -> object:
    try:
        return await call(log)
    except ProtocolError:
        return ProtocolError


async def all_of(log: Log, asker: Asker) -> list[object]:
    """What stands under every id and every key."""
    return await asyncio.gather(
        *(log.read(transaction) for transaction in asker.ids),
        *(log.read_key(claim) for claim in asker.claims),
    )


@pytest.mark.parametrize(("kind", "looks_at_all_after", "seed"), HISTORIES)
async def test_it_answers_as_the_register_does(
    kind: str, looks_at_all_after: int, seed: int, request: pytest.FixtureRequest
) -> None:
    place = IMPLEMENTATIONS[kind](request)
    log = await place.open()
    assert place.identity is not None
    reference: Log = MemoryLog(LogState(place.identity))
    await reference.open()
    asker = Asker(place, Random(seed))
    answers: set[object] = set()
    for number in range(CALLS):
        call = asker.call()
        expected = await answered(call, reference)
        assert await answered(call, log) == expected, number
        answers.add(type(expected).__name__)
        if number % looks_at_all_after == 0:
            assert_equal(await all_of(log, asker), await all_of(reference, asker), number)
    assert answers >= {"Stands", "BelowHorizon", "ClaimHeld", "KeyState", "Verdict", "Page"}
    assert "LockGone" in answers
    await place.close()
