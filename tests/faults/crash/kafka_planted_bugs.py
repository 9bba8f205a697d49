"""Planted bugs in the Kafka participant, applied like those of the databases."""

from __future__ import annotations

from syncpoint.coordinator.model import (
    FINISHED,
    Branch,
    BranchOutcome,
    Verdict,
    Vote,
    VoteKind,
    Xid,
)
from syncpoint.kafka import Kafka
from syncpoint.participants.kafka.client import requests
from syncpoint.participants.kafka.client.responses import EndTxnResult, classify_end_txn
from syncpoint.participants.kafka.config import KafkaMode
from syncpoint.participants.kafka.twophase import completion
from syncpoint.participants.kafka.twophase.completion import KafkaBranchCompleter, KafkaBranchToken
from tests.faults.crash.kafka_matrix import SENT, KafkaCase
from tests.faults.crash.matrix import Fault, Scenario
from tests.faults.crash.planted_bugs import Bug


def _killed_at(point: str, mode: KafkaMode = KafkaMode.PREPARED, occurrence: int = 1) -> KafkaCase:
    return KafkaCase(Scenario.COMMIT, point, occurrence, Fault.KILLED, mode=mode)


def _publish_with_the_vote() -> None:
    prepare = Kafka.prepare

    async def eager(self: Kafka, xid: Xid) -> Vote:
        vote = await prepare(self, xid)
        if vote.kind is VoteKind.PREPARED:
            await self.commit(Branch(xid, self.name, vote.token))
        return vote

    Kafka.prepare = eager  # type: ignore[method-assign]
    Kafka.prepare_at_once = lambda self, xid: None  # type: ignore[method-assign]


def _begin_a_producer_to_commit() -> None:
    commit = KafkaBranchCompleter.commit

    async def begun(self: KafkaBranchCompleter, branch: Branch, *, recent: bool) -> BranchOutcome:
        name = completion.get_transactional_id(branch, KafkaBranchToken.decode(branch.token))
        await self._cluster.init_producer_id(name, 60_000)
        return await commit(self, branch, recent=recent)

    KafkaBranchCompleter.commit = begun  # type: ignore[method-assign]
    KafkaBranchCompleter.commit_nowait = lambda self, branch: None  # type: ignore[method-assign]


def _begin_a_producer_and_take_47_for_success() -> None:
    _begin_a_producer_to_commit()

    def hopeful(code: int) -> EndTxnResult:
        return EndTxnResult.DONE if code in (47, 90) else classify_end_txn(code)

    vars(completion)["classify_end_txn"] = hopeful


def _leave_what_is_open() -> None:
    async def idle(self: KafkaBranchCompleter, branch: Branch) -> BranchOutcome:
        return FINISHED

    KafkaBranchCompleter.rollback = idle  # type: ignore[method-assign]


def _list_nothing() -> None:
    async def blind(self: KafkaBranchCompleter, log: object) -> list[Branch]:
        return []

    KafkaBranchCompleter.recover = blind  # type: ignore[method-assign]


def _assume_last_resource_committed() -> None:
    async def hopeful(self: Kafka, branch: Branch, *, commit: bool) -> Verdict:
        return Verdict.COMMIT

    Kafka.ask = hopeful  # type: ignore[method-assign]
    Kafka.commit_at_once = lambda self, branch: None  # type: ignore[method-assign]


def _list_every_log() -> None:
    async def greedy(self: KafkaBranchCompleter, log: object) -> list[Branch]:
        responses = await self._cluster.request_all_brokers(
            lambda: requests.list_transactions([completion.OPEN_STATE])
        )
        names = [name for response in responses for name, *_ in response.transaction_states]
        xids = [Xid.parse(name) for name in names]
        return [Branch(xid, self._name) for xid in xids if xid is not None]

    KafkaBranchCompleter.recover = greedy  # type: ignore[method-assign]


PLANTED = {
    "records are committed with the vote": Bug(
        _publish_with_the_vote, _killed_at("decide:before"), "I5"
    ),
    "InitProducerId, then the commit": Bug(
        _begin_a_producer_to_commit, _killed_at("decide:after"), "I1"
    ),
    "InitProducerId, and 47 for success": Bug(
        _begin_a_producer_and_take_47_for_success, _killed_at("decide:after"), "I1"
    ),
    "what is aborted stays open": Bug(
        _leave_what_is_open, _killed_at("prepare:after", occurrence=3), "I6"
    ),
    "recovery lists no open transaction": Bug(_list_nothing, _killed_at(SENT), "I6"),
    # The horizon protects another log's old branches, so recovery reports a failure instead.
    "recovery lists those of every log": Bug(_list_every_log, _killed_at(SENT), "I6"),
    "the last resource answers unasked": Bug(
        _assume_last_resource_committed, _killed_at("ask:after", KafkaMode.LAST_RESOURCE), "I1"
    ),
}
"""The bugs by description."""
