"""Every row of the outcome table on a live broker, and the planted bugs that it must detect."""

from __future__ import annotations

from collections.abc import AsyncIterator

import msgspec
import pytest

from syncpoint.coordinator.errors import TransactionError
from syncpoint.coordinator.model import BranchOutcomeKind
from syncpoint.participants.kafka.embedded import Brokers
from syncpoint.participants.kafka.twophase.completion import KafkaBranchCompleter
from tests.integration.kafka.ids import NAME, Place, connected, ended, producer_of
from tests.integration.kafka.misreadings import MISREADINGS
from tests.integration.kafka.rows import ACTIONS, ROWS, check
from tests.support.kafka import new_topic

QUICK_SECONDS = 2.0
"""Request timeout for planted bugs that would retry indefinitely."""


@pytest.fixture(scope="module")
def shared_topic(kafka_brokers: Brokers) -> str:
    """Return one topic for all tests; they inspect the coordinator's state, not the records."""
    return new_topic(kafka_brokers)


@pytest.fixture
async def place(broker: Brokers, shared_topic: str) -> AsyncIterator[Place]:
    async with connected(broker) as cluster:
        yield Place(cluster, shared_topic)


@pytest.mark.parametrize("action", ACTIONS)
@pytest.mark.parametrize("name", list(ROWS))
async def test_the_row(place: Place, name: str, action: str) -> None:
    await check(place, name, action)


@pytest.mark.parametrize("name", list(MISREADINGS))
async def test_the_table_finds(
    broker: Brokers, place: Place, name: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    planted = MISREADINGS[name]
    monkeypatch.setattr(planted.function, planted.wrong)
    async with connected(broker, request_timeout=QUICK_SECONDS) as cluster:
        place.finisher = KafkaBranchCompleter(NAME, cluster)
        with pytest.raises((AssertionError, TransactionError, pytest.fail.Exception)):
            await check(place, *planted.row)


async def test_an_id_that_is_used_twice_commits_the_wrong_transaction(place: Place) -> None:
    """Why every branch has a fresh id: the broker cannot tell a late commit from a new one."""
    branch = await ended(commit=True)(place)
    assert await place.add(branch.xid, producer_of(branch)) == 0
    assert await place.state(branch) == "Ongoing"
    assert await place.end(branch, commit=True) == 0


async def test_an_abort_alone_does_not_stop_a_paused_producer(place: Place) -> None:
    """Why an abort is followed by a fence: EndTxn v0 leaves the epoch as it is."""
    branch = await ended(commit=False)(place)
    assert await place.add(branch.xid, producer_of(branch)) == 0
    assert (await place.finisher.rollback(branch)).kind is BranchOutcomeKind.FINISHED
    assert await place.add(branch.xid, producer_of(branch)) == 47


@pytest.mark.parametrize("name", ["open", "committed", "aborted", "timed out"])
async def test_without_a_token_the_described_producer_is_taken(place: Place, name: str) -> None:
    """A branch that was found by recovery; the id is used once, so its state is the branch's."""
    for method in ("commit", "roll_back"):
        branch = msgspec.structs.replace(await ROWS[name].make(place), token=b"")
        finisher: KafkaBranchCompleter = place.finisher
        if method == "commit":
            outcome = await finisher.commit(branch, recent=False)
        else:
            outcome = await finisher.rollback(branch)
        assert outcome.kind is getattr(ROWS[name], method), outcome


async def test_without_a_token_an_unknown_id_is_a_hazard_to_commit(place: Place) -> None:
    branch = msgspec.structs.replace(await ROWS["never seen, or forgotten"].make(place), token=b"")
    outcome = await place.finisher.commit(branch, recent=False)
    assert (
        outcome.kind is BranchOutcomeKind.HEURISTIC_HAZARD
        and "no producer saved" in outcome.evidence
    )
    assert (await place.finisher.rollback(branch)).kind is BranchOutcomeKind.FINISHED
