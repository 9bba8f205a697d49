"""Journals outside of the process answer as the register does, whatever is asked in what order."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from random import Random
from typing import Any, cast

import pytest

from syncpoint.coordinator.errors import ProtocolError
from syncpoint.coordinator.log.base import Proposal
from syncpoint.coordinator.log.journal import SagaUndecided, step_claim
from syncpoint.coordinator.log.memory import MemoryLog
from syncpoint.coordinator.log.state import LogState
from syncpoint.coordinator.model import ABORT, Verdict, id_time_ms
from tests.conformance.journal_suite import WholeLog, opened, start_of
from tests.conformance.journal_suite_commits import keep
from tests.conformance.log_suite import Place
from tests.conformance.test_log import IMPLEMENTATIONS
from tests.conformance.test_log_agreement import HISTORIES
from tests.support.comparing import assert_equal

CALLS = 400
ENTRIES = [b"", b"\x00", b"an entry"]


class Asker:
    """Draws calls about a few sagas and transactions, so that they meet."""

    def __init__(self, place: Place, draw: Random) -> None:
        self.draw = draw
        self.starts = [start_of(place, f"\U0001f600 {number // 2}") for number in range(24)]
        self.ids = [place.draw() for _ in range(40)]
        self.decisions = {
            each: (ABORT, place.commit(each, "orders"), place.delegated(each, "orders"))
            for each in self.ids
        }
        self.claims = [
            step_claim(start.run, "book", operation)
            for start in self.starts
            for operation in ("work", "undo")
        ]
        self.passed = 0

    def call(self) -> Callable[[WholeLog], Any]:
        """One call, the same for every log; transactions and runs become later ones slowly."""
        draw = self.draw
        self.passed += 1
        first = self.passed * (len(self.ids) - 4) // CALLS
        starts = self.starts[first // 2 : first // 2 + 6]
        start = draw.choice(starts)
        transaction = draw.choice(self.ids[first : first + 4])
        proposal = Proposal(
            transaction,
            draw.choices(self.decisions[transaction], (1, 1, 4))[0],
            tuple(draw.choices(self.claims, k=draw.randrange(3))),
            draw.choice((b"", b"result")),
            tuple(draw.choices(starts, k=draw.randrange(3))),
        )
        answer = draw.choice((Verdict.COMMIT, Verdict.ABORT))
        number, entry = draw.randrange(3), draw.choice(ENTRIES)
        ended_ms = draw.choice((None, None, None, draw.randrange(100)))
        kept = draw.choice((None, keep))
        limit, unended = draw.randrange(1, 4), draw.random() < 0.5
        before_ms = id_time_ms(transaction)
        calls: list[Callable[[WholeLog], Any]] = [
            lambda log: log.start_saga(start, entry, ended_ms=ended_ms),
            lambda log: log.append(start.run, number, entry, ended_ms=ended_ms),
            lambda log: log.append(start.run, number, entry, ended_ms=ended_ms),
            lambda log: log.append(start.run, number, entry, ended_ms=ended_ms),
            lambda log: log.entries(start.run, number, limit),
            lambda log: log.sagas(start.run, limit, unended_only=unended),
            lambda log: log.forget_sagas(limit, ended_before_ms=number * 40, keep=kept),
            lambda log: log.forget_ids(limit, ended_before_ms=number * 20),
            lambda log: log.forgotten_saga(start.saga),
            lambda log: log.propose(proposal),
            lambda log: log.propose(proposal),
            lambda log: log.propose(proposal),
            lambda log: log.start_saga(start),
            lambda log: log.record_answer(transaction, answer),
            lambda log: log.raise_horizon(transaction),
            lambda log: log.forget(limit, claims_before_ms=before_ms),
        ]
        return draw.choice(calls)


async def answered(call: Callable[[WholeLog], Any], log: WholeLog) -> object:
    try:
        return await call(log)
    except (ProtocolError, SagaUndecided) as error:
        return type(error)


async def all_of(log: WholeLog, asker: Asker) -> list[object]:
    """Everything that stands in journals and under claims."""
    return await asyncio.gather(
        log.sagas(None, 100, unended_only=False),
        *(log.entries(start.run, 0, 100) for start in asker.starts),
        *(log.read_key(claim) for claim in asker.claims),
        *(log.forgotten_saga(start.saga) for start in asker.starts),
    )


@pytest.mark.parametrize(("kind", "looks_at_all_after", "seed"), HISTORIES)
async def test_they_answer_as_the_register_does(
    kind: str, looks_at_all_after: int, seed: int, request: pytest.FixtureRequest
) -> None:
    place = IMPLEMENTATIONS[kind](request)
    log = await opened(place)
    assert place.identity is not None
    reference = cast(WholeLog, MemoryLog(LogState(place.identity)))
    await reference.open()
    asker = Asker(place, Random(seed))
    answers: set[object] = set()
    for number in range(CALLS):
        call = asker.call()
        expected = await answered(call, reference)
        assert await answered(call, log) == expected, number
        answers.add(expected if isinstance(expected, type) else type(expected))
        if number % looks_at_all_after == 0:
            assert_equal(await all_of(log, asker), await all_of(reference, asker), number)
    names = {getattr(each, "__name__", "") for each in answers}
    met = {"SagaRun", "SagaPage", "bytes", "NoneType", "ClaimHeld", "SagaUndecided"}
    assert names >= met | {"ProtocolError"}
    await place.close()
