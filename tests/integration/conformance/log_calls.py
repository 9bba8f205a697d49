"""Random calls on a decision log, for comparing it with another."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from random import Random
from typing import Any

from syncpoint.coordinator.errors import ProtocolError
from syncpoint.coordinator.log.base import CompletionRecord, KeyAttempt, Log, Proposal
from syncpoint.coordinator.model import ABORT, Claim, HeldLock, Verdict, id_time_ms
from tests.integration.conformance.log_suite import MEMBER, LogHarness, purge

CALLS = 400


class CallGenerator:
    """Generates calls on a few transactions and keys, so that they conflict."""

    def __init__(self, harness: LogHarness, rng: Random) -> None:
        self.draw = rng
        self.ids = [harness.draw() for _ in range(24)]
        self.decisions = {
            transaction: (
                ABORT,
                harness.commit(transaction, "orders", "stock"),
                harness.delegated(transaction, "orders"),
            )
            for transaction in self.ids
        }
        self.strangers = {
            transaction: harness.branch(transaction, "orders") for transaction in self.ids
        }
        self.claims = [Claim(space, key) for space in ("key", "lock") for key in "éa\U0001f600"]
        self.passed = 0

    def call(self) -> Callable[[Log], Any]:
        """Return a call to make on every log; the ids in use advance slowly."""
        rng = self.draw
        self.passed += 1
        first = self.passed * (len(self.ids) - 6) // CALLS
        transaction, other = rng.choices(self.ids[first : first + 6], k=2)
        claims = tuple(rng.choices(self.claims, k=rng.randrange(3)))
        claim = rng.choice(self.claims)
        decision = rng.choice(self.decisions[transaction])
        claims = tuple(claim for claim in claims if claim.space != "lock")
        locks = tuple(HeldLock(claim.key, other) for claim in rng.choices(self.claims, k=1))
        attachment = rng.choice((b"", b"result"))
        proposal = Proposal(
            transaction, decision, claims, attachment, locks=locks if rng.random() < 0.3 else ()
        )
        answer = rng.choice((Verdict.COMMIT, Verdict.ABORT))
        attempt = KeyAttempt(transaction, rng.randrange(3), MEMBER)
        expected = rng.choice((None, other))
        named = [*self.decisions[transaction][1].named, *self.decisions[transaction][2].named]
        marks = [
            CompletionRecord(transaction, branch.id)
            for branch in (*named, self.strangers[transaction])
            if rng.random() < 0.5
        ]
        after_key = rng.choice(("", "a", "é"))
        limit, before_ms = rng.randrange(1, 4), id_time_ms(rng.choice(self.ids)) + 1
        horizon = self.ids[rng.randrange(first + 3)]
        calls: list[Callable[[Log], Any]] = [
            lambda log: log.propose(proposal),
            lambda log: log.propose(proposal),
            lambda log: log.record_answer(transaction, answer),
            lambda log: log.name_attempt(claim, attempt, expected),
            lambda log: log.name_attempt(claim, attempt, expected),
            lambda log: log.finish(marks),
            lambda log: log.raise_horizon(horizon),
            lambda log: purge(log, limit, keys_before_ms=before_ms),
            lambda log: log.attempts(claim.space, after_key, limit),
            lambda log: log.scan(other, limit, unfinished_only=transaction < other),
        ]
        return rng.choice(calls)


async def call_outcome(call: Callable[[Log], Any], log: Log) -> object:
    try:
        return await call(log)
    except ProtocolError:
        return ProtocolError


async def read_all(log: Log, generator: CallGenerator) -> list[object]:
    """Read every transaction and key."""
    return await asyncio.gather(
        *(log.read(transaction) for transaction in generator.ids),
        *(log.read_key(claim) for claim in generator.claims),
    )
