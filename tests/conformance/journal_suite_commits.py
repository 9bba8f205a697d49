"""The suite's part on what journals and decisions have to do with each other."""

from __future__ import annotations

import asyncio

import pytest

from syncpoint.coordinator.errors import ProtocolError
from syncpoint.coordinator.log.base import BelowHorizon, ClaimHeld, KeyState, Proposal, Recorded
from syncpoint.coordinator.log.journal import SagaRun, SagaUndecided, step_claim
from syncpoint.coordinator.model import (
    ABORT,
    Claim,
    RunId,
    SagaStart,
    TransactionId,
    Verdict,
    id_time_ms,
)
from tests.conformance.journal_suite import (
    WholeLog,
    ended,
    journal_check,
    opened,
    shown,
    start_of,
    started,
)
from tests.conformance.log_suite import KEY, Place, finish_all, stands


async def step_taken(place: Place, log: WholeLog, run: RunId, *others: Claim) -> TransactionId:
    """The transaction that made the work of the run's one step happen; it has ended everywhere."""
    transaction = place.draw()
    decision = place.commit(transaction, "orders")
    claims = (step_claim(run, "book", "work"), *others)
    stands(await log.propose(Proposal(transaction, decision, claims, b"result")))
    await finish_all(log, decision)
    return transaction


@journal_check
async def sagas_are_forgotten_whole_and_alone(place: Place) -> None:
    log = await opened(place)
    late, early = await ended(place, log, "late", 30), await ended(place, log, "early", 10)
    running = await started(place, log, "running", b"first")
    steps = {run: await step_taken(place, log, run) for run in (late, early, running)}
    kept = await step_taken(place, log, RunId(place.draw()), KEY)  # another run's, and a key
    await log.append(running, 1, b"second")
    assert await log.forget_sagas(10, ended_before_ms=10) == 0
    assert await log.forget_sagas(1, ended_before_ms=1_000) == 1, "up to its limit"
    assert await shown(log, 10, unended_only=False) == [late, running], (
        "the first to end goes first"
    )
    assert await log.forget_sagas(10, ended_before_ms=1_000) == 1
    assert await shown(log, 10, unended_only=False) == [running]
    for run, transaction in steps.items():
        state = await log.read_key(step_claim(run, "book", "work"))
        assert state == (KeyState(transaction, True, b"result") if run == running else KeyState())
        assert len(await log.entries(run, 0, 10)) == (2 if run == running else 0)
    assert await log.read_key(KEY) == KeyState(kept, True, b"result")
    assert await log.find_saga("early") is None


@journal_check
async def the_oldest_run_counts_until_it_is_forgotten(place: Place) -> None:
    log = await opened(place)
    assert await log.oldest_run() is None
    transaction = place.draw()
    awaiting = start_of(place, "awaiting")
    early, late = await ended(place, log, "early", 10), await started(place, log, "late")
    assert await log.oldest_run() == early
    delegated = Proposal(transaction, place.delegated(transaction), sagas=(awaiting,))
    await log.propose(delegated)
    assert await log.oldest_run() == awaiting.run, "it may yet begin"
    await log.record_answer(transaction, Verdict.ABORT)
    await log.forget_sagas(10, ended_before_ms=11)
    assert await log.oldest_run() == late


@journal_check
async def a_forgotten_run_takes_no_entry(place: Place) -> None:
    """Else a worker that slept would go on, and in the journal of another run of the same id."""
    one, other = await opened(place), await opened(place)
    run = await ended(place, one, "17", 10)
    await one.forget_sagas(10, ended_before_ms=11)
    for number in range(4):
        assert await other.append(run, number, b"late") is None
    again = await started(place, one, "17")
    assert await other.append(run, 0, b"late") is None
    assert await one.entries(again, 0, 10) == await one.entries(run, 0, 10) == ()


@journal_check
async def the_run_is_compared_in_the_write(place: Place) -> None:
    one, other = await opened(place), await opened(place)
    for number in range(20):
        run = await ended(place, one, f"{number}", 10)
        appending = asyncio.ensure_future(one.append(run, 1, b"late"))
        if number % 2:
            await asyncio.sleep(0)
        assert await other.forget_sagas(10, ended_before_ms=11) == 1
        assert await appending in (None, b"done")
        assert await other.entries(run, 0, 10) == ()


@journal_check
async def claims_of_steps_outlive_those_of_keys(place: Place) -> None:
    log = await opened(place)
    runs = [await started(place, log, f"{number}") for number in range(4)]
    steps = {run: await step_taken(place, log, run) for run in runs}
    holder = await step_taken(place, log, RunId(place.draw()), KEY)
    later = place.draw()
    await log.raise_horizon(later)
    assert await log.forget(10, claims_before_ms=id_time_ms(later)) == 5
    await log.forget(1, claims_before_ms=id_time_ms(later))
    assert await log.read_key(KEY) == KeyState(), "those of steps hold up no others"
    for run, transaction in steps.items():
        claim = step_claim(run, "book", "work")
        assert await log.read_key(claim) == KeyState(transaction, True, b"result")
        again = Proposal(later, place.commit(later, "orders"), (claim,))
        assert await log.propose(again) == ClaimHeld(claim, transaction)
    assert holder not in steps.values()


@journal_check
async def a_commit_starts_its_sagas(place: Place) -> None:
    one, other = await opened(place), await opened(place)
    transaction = place.draw()
    starts = (start_of(place, "17"), start_of(place, "18"), start_of(place, "17"))
    proposal = Proposal(transaction, place.commit(transaction, "orders"), (KEY,), b"", starts)
    first = stands(await one.propose(proposal))
    assert await other.find_saga("17") == SagaRun(starts[0]), "of two with one id the first counts"
    assert await other.start_saga(start_of(place, "18")) == SagaRun(starts[1])
    assert await other.append(starts[1].run, 0, b"first") == b"first"
    again = stands(await other.propose(proposal))
    assert (again.record, again.created) == (first.record, False), "its own sagas do not refuse it"
    assert await shown(one, 10) == [start.run for start in starts[:2]]


@journal_check
async def what_does_not_commit_starts_nothing(place: Place) -> None:
    log = await opened(place)
    aborted, refused, late = place.draw(), place.draw(), place.draw()
    starts = (start_of(place, "17"),)
    await log.propose(Proposal(aborted, ABORT, sagas=starts))
    commit = place.commit(aborted, "orders")
    assert not stands(await log.propose(Proposal(aborted, commit, sagas=starts))).created
    await log.raise_horizon(late)
    below = await log.propose(Proposal(refused, place.commit(refused, "orders"), sagas=starts))
    assert isinstance(below, BelowHorizon)
    surrogate = SagaStart("\ud800", RunId(place.draw()), "place_order")
    unkept = Proposal(late, place.commit(late, "orders"), sagas=(*starts, surrogate))
    with pytest.raises(ProtocolError):
        await log.propose(unkept)
    assert (await log.read(late)).record is None
    assert await shown(log, 10, unended_only=False) == []


@journal_check
async def a_taken_saga_id_refuses_a_commit(place: Place) -> None:
    one, other = await opened(place), await opened(place)
    run = await started(place, one, "17")
    transaction = place.draw()
    decision = place.commit(transaction, "orders")
    free, taken = start_of(place, "18"), start_of(place, "17")
    proposal = Proposal(transaction, decision, (KEY,), b"", (free, taken))
    assert await other.propose(proposal) == ClaimHeld(taken.claim, TransactionId(run))
    assert (await one.read(transaction)).record is None
    assert await one.read_key(KEY) == KeyState(), "a refused commit takes no claim"
    assert await one.find_saga("18") is None, "and starts nothing"
    same_run = SagaStart("19", run, "place_order")
    refused = await one.propose(Proposal(transaction, decision, sagas=(same_run,)))
    assert refused == ClaimHeld(same_run.claim, TransactionId(run))
    assert stands(await one.propose(Proposal(transaction, ABORT, (), b"", (taken,)))).created


@journal_check
async def one_of_the_commits_racing_for_a_saga_id_wins(place: Place) -> None:
    logs = [await opened(place) for _ in range(2)]
    for number in range(20):
        ids = [place.draw() for _ in range(4)]
        starts = [start_of(place, f"{number}") for _ in ids]
        answers = await asyncio.gather(
            *(
                logs[n % 2].propose(Proposal(each, place.commit(each, "orders"), sagas=(start,)))
                for n, (each, start) in enumerate(zip(ids, starts, strict=True))
            )
        )
        won = [n for n, answer in enumerate(answers) if isinstance(answer, Recorded)]
        assert len(won) == 1
        assert await logs[0].find_saga(f"{number}") == SagaRun(starts[won[0]])


@journal_check
async def a_delegated_commit_starts_sagas_once_it_is_answered(place: Place) -> None:
    one, other = await opened(place), await opened(place)
    for answer in (Verdict.COMMIT, Verdict.ABORT):
        transaction, later = place.draw(), place.draw()
        saga = f"answered by {answer.value}"
        start, rival = start_of(place, saga), start_of(place, saga)
        decision = place.delegated(transaction, "orders")
        await one.propose(Proposal(transaction, decision, sagas=(start,)))
        assert await other.find_saga(saga) is None
        assert await shown(one, 10, unended_only=False) == []
        assert await one.append(start.run, 0, b"early") is None
        assert await one.entries(start.run, 0, 10) == ()
        with pytest.raises(SagaUndecided, match=transaction):
            await other.start_saga(rival)
        held = Proposal(later, place.commit(later, "orders"), sagas=(rival,))
        assert await other.propose(held) == ClaimHeld(rival.claim, TransactionId(start.run))
        await other.record_answer(transaction, answer)
        begun = start if answer is Verdict.COMMIT else rival
        assert await one.start_saga(rival) == SagaRun(begun)
        assert await other.append(begun.run, 0, b"done", ended_ms=1) == b"done"
        await one.forget_sagas(1, ended_before_ms=2)


def keep(found: SagaRun, last: bytes) -> bytes | None:
    """The body is what the log has handed over; of a saga `none` nothing is kept."""
    kept = f"{found.start.definition} {found.entries} {found.ended_ms} ".encode() + last
    return None if found.start.saga == "none" else kept


@journal_check
async def a_kept_id_starts_nothing(place: Place) -> None:
    one, other = await opened(place), await opened(place)
    runs = {saga: await ended(place, one, saga, at) for saga, at in (("17", 10), ("none", 20))}
    runs["18"] = await ended(place, one, "18", 30)
    assert await one.forget_sagas(10, ended_before_ms=40, keep=keep) == 3
    body = b"place_order 2 10 done"
    left = SagaRun(SagaStart("17", runs["17"], "place_order", body), 0, 10)
    assert left.is_forgotten
    assert await other.forgotten_saga("17") == left
    assert await other.forgotten_saga("none") is None
    assert await other.find_saga("17") is None, "its journal is gone"
    assert await shown(other, 10, unended_only=False) == []
    assert await other.oldest_run() is None
    again, free = start_of(place, "17"), start_of(place, "none")
    assert await other.start_saga(again) == await one.start_saga(again, b"first") == left
    assert await asyncio.gather(other.start_saga(free), one.start_saga(again)) == [
        SagaRun(free),
        left,
    ]
    assert await other.append(again.run, 0, b"first") is None
    assert await other.append(runs["17"], 2, b"late") is None
    transaction = place.draw()
    starts = (start_of(place, "19"), again)
    held = ClaimHeld(again.claim, TransactionId(runs["17"]))
    for decision in (place.commit(transaction, "orders"), place.delegated(transaction)):
        assert await one.propose(Proposal(transaction, decision, sagas=starts)) == held
    assert await one.find_saga("19") is None
    assert await other.forget_ids(10, ended_before_ms=10) == 0
    assert await other.forget_ids(1, ended_before_ms=40) == 1, "up to its limit, the first first"
    assert await one.forgotten_saga("17") is None
    assert await one.start_saga(again, b"first") == SagaRun(again, 1)
    assert (await one.start_saga(start_of(place, "18"))).is_forgotten
