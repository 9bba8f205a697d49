"""Every row of the outcome table on a live broker, and the planted bugs that it must detect."""

from __future__ import annotations

from collections.abc import AsyncIterator

import msgspec
import pytest

from syncpoint.coordinator.errors import TransactionError
from syncpoint.coordinator.model import BranchOutcomeKind
from syncpoint.participants.kafka.embedded import Brokers
from syncpoint.participants.kafka.twophase.completion import KafkaBranchCompleter
from tests.integration.kafka.outcome_table import ACTIONS, ROWS, check
from tests.integration.kafka.planted_completion_bugs import PLANTED_BUGS
from tests.integration.kafka.transaction_states import (
    NAME,
    BranchFactory,
    connected,
    ended,
    get_producer,
)
from tests.support.servers.kafka import new_topic

SHORT_TIMEOUT = 2.0
"""Request timeout for planted bugs that would retry indefinitely."""


@pytest.fixture(scope="module")
def shared_topic(kafka_brokers: Brokers) -> str:
    """Return one topic for all tests; they inspect the coordinator's state, not the records."""
    return new_topic(kafka_brokers)


@pytest.fixture
async def factory(broker: Brokers, shared_topic: str) -> AsyncIterator[BranchFactory]:
    async with connected(broker) as cluster:
        yield BranchFactory(cluster, shared_topic)


@pytest.mark.parametrize("action", ACTIONS)
@pytest.mark.parametrize("name", list(ROWS))
async def test_outcome_table_cell(factory: BranchFactory, name: str, action: str) -> None:
    await check(factory, name, action)


@pytest.mark.parametrize("name", list(PLANTED_BUGS))
async def test_outcome_table_detects_planted_bug(
    broker: Brokers, factory: BranchFactory, name: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    planted = PLANTED_BUGS[name]
    monkeypatch.setattr(planted.function, planted.wrong)
    async with connected(broker, request_timeout=SHORT_TIMEOUT) as cluster:
        factory.finisher = KafkaBranchCompleter(NAME, cluster)
        with pytest.raises((AssertionError, TransactionError, pytest.fail.Exception)):
            await check(factory, *planted.row)


async def test_id_reused_in_same_epoch_commits_wrong_transaction(factory: BranchFactory) -> None:
    """Why every branch has a fresh id: the broker cannot tell a late commit from a new one."""
    branch = await ended(commit=True)(factory)
    assert await factory.add(branch.xid, get_producer(branch)) == 0
    assert await factory.state(branch) == "Ongoing"
    assert await factory.end(branch, commit=True) == 0


async def test_abort_without_fence_does_not_stop_producer(factory: BranchFactory) -> None:
    """Why an abort is followed by a fence: EndTxn v0 leaves the epoch as it is."""
    branch = await ended(commit=False)(factory)
    assert await factory.add(branch.xid, get_producer(branch)) == 0
    assert (await factory.finisher.rollback(branch)).kind is BranchOutcomeKind.FINISHED
    assert await factory.add(branch.xid, get_producer(branch)) == 47


@pytest.mark.parametrize("name", ["open", "committed", "aborted", "timed out"])
async def test_completion_without_token_uses_described_producer(
    factory: BranchFactory, name: str
) -> None:
    """A branch that was found by recovery; the id is used once, so its state is the branch's."""
    for method in ("commit", "roll_back"):
        branch = msgspec.structs.replace(await ROWS[name].make(factory), token=b"")
        finisher: KafkaBranchCompleter = factory.finisher
        if method == "commit":
            outcome = await finisher.commit(branch, recent=False)
        else:
            outcome = await finisher.rollback(branch)
        assert outcome.kind is getattr(ROWS[name], method), outcome


async def test_commit_of_unknown_id_without_token_is_hazard(factory: BranchFactory) -> None:
    branch = msgspec.structs.replace(
        await ROWS["never seen, or forgotten"].make(factory), token=b""
    )
    outcome = await factory.finisher.commit(branch, recent=False)
    assert (
        outcome.kind is BranchOutcomeKind.HEURISTIC_HAZARD
        and "no producer saved" in outcome.evidence
    )
    assert (await factory.finisher.rollback(branch)).kind is BranchOutcomeKind.FINISHED
