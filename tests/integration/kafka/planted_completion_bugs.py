"""Planted bugs in branch completion, each with the outcome table cell that must detect it."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import msgspec

from syncpoint.coordinator.model import FINISHED, Branch, BranchOutcome
from syncpoint.participants.kafka.client import requests, responses
from syncpoint.participants.kafka.client.responses import (
    EndTxnResult,
    KafkaTransactionStatus,
    ProducerIdAndEpoch,
    TransactionDescription,
)
from syncpoint.participants.kafka.twophase.completion import KafkaBranchCompleter, KafkaBranchToken

CLASSIFY_END_TXN = "syncpoint.participants.kafka.twophase.completion.classify_end_txn"
TRANSACTION_STATUS = "syncpoint.participants.kafka.twophase.completion.transaction_status"


class PlantedBug(msgspec.Struct, frozen=True):
    """A faulty replacement for a function, and the table cell that must then fail."""

    function: str
    wrong: Callable[..., Any]
    row: tuple[str, str]


def _end_as(result: EndTxnResult, code: int) -> Callable[[int], EndTxnResult]:
    return lambda actual: result if actual == code else responses.classify_end_txn(actual)


def _state_as(
    status: KafkaTransactionStatus, *states: str | None
) -> Callable[..., KafkaTransactionStatus]:
    def read(
        described: TransactionDescription | None, saved: ProducerIdAndEpoch | None
    ) -> KafkaTransactionStatus:
        state = None if described is None else described.state
        return status if state in states else responses.transaction_status(described, saved)

    return read


def _epoch_ignored(
    described: TransactionDescription | None, saved: ProducerIdAndEpoch | None
) -> KafkaTransactionStatus:
    if described is not None and saved is not None:
        saved = ProducerIdAndEpoch(saved.producer_id, described.producer.epoch)
    return responses.transaction_status(described, saved)


def _producer_id_ignored(
    described: TransactionDescription | None, saved: ProducerIdAndEpoch | None
) -> KafkaTransactionStatus:
    if described is not None and saved is not None:
        saved = ProducerIdAndEpoch(described.producer.producer_id, saved.epoch)
    return responses.transaction_status(described, saved)


_commit, _roll_back = KafkaBranchCompleter.commit, KafkaBranchCompleter.rollback


async def _init_producer_before_commit(
    self: KafkaBranchCompleter, branch: Branch, *, recent: bool
) -> BranchOutcome:
    """Commit like a recovery that first initializes a new producer."""
    await self._cluster.init_producer_id(str(branch.xid), 60_000)
    return await _commit(self, branch, recent=recent)


async def _aborted_without_a_fence(self: KafkaBranchCompleter, branch: Branch) -> BranchOutcome:
    token = KafkaBranchToken.decode(branch.token)
    assert token is not None
    request = requests.end_transaction(
        str(branch.xid), token.producer_id, token.epoch, commit=False
    )
    await self._cluster.request_coordinator(str(branch.xid), request)
    return FINISHED


async def _no_fence(self: KafkaBranchCompleter, *arguments: object) -> None:
    """Skip the fence."""


PLANTED_BUGS = {
    "47 is a success": PlantedBug(
        CLASSIFY_END_TXN, _end_as(EndTxnResult.DONE, 47), ("timed out", "commit")
    ),
    "47 is a success of the last resource": PlantedBug(
        CLASSIFY_END_TXN, _end_as(EndTxnResult.DONE, 47), ("timed out", "ask to commit")
    ),
    "47 is retried indefinitely": PlantedBug(
        CLASSIFY_END_TXN, _end_as(EndTxnResult.RETRY, 47), ("committed by EndTxn v5", "commit")
    ),
    "48 to a commit is a success": PlantedBug(
        CLASSIFY_END_TXN, _end_as(EndTxnResult.DONE, 48), ("aborted", "commit")
    ),
    "48 to an abort is a success": PlantedBug(
        CLASSIFY_END_TXN, _end_as(EndTxnResult.DONE, 48), ("committed", "ask to abort")
    ),
    "49 is a success": PlantedBug(
        CLASSIFY_END_TXN, _end_as(EndTxnResult.DONE, 49), ("never seen, or forgotten", "commit")
    ),
    "an id that is unknown was committed": PlantedBug(
        TRANSACTION_STATUS,
        _state_as(KafkaTransactionStatus.COMMITTED, None),
        ("never seen, or forgotten", "commit"),
    ),
    "an id that is unknown was aborted": PlantedBug(
        TRANSACTION_STATUS,
        _state_as(KafkaTransactionStatus.ABORTED, None),
        ("never seen, or forgotten", "ask to commit"),
    ),
    "Empty is aborted": PlantedBug(
        TRANSACTION_STATUS,
        _state_as(KafkaTransactionStatus.ABORTED, "Empty"),
        ("another client initialized a producer", "commit"),
    ),
    "Empty is aborted, also for the last resource": PlantedBug(
        TRANSACTION_STATUS,
        _state_as(KafkaTransactionStatus.FENCED, "Empty"),
        ("another client initialized a producer", "ask to commit"),
    ),
    "our own fence is another client's producer": PlantedBug(
        TRANSACTION_STATUS,
        _state_as(KafkaTransactionStatus.UNKNOWN, "Empty"),
        ("fenced by us while it was open", "ask to commit"),
    ),
    "CompleteAbort is committed": PlantedBug(
        TRANSACTION_STATUS,
        _state_as(KafkaTransactionStatus.COMMITTED, "CompleteAbort"),
        ("aborted", "commit"),
    ),
    "CompleteCommit is aborted": PlantedBug(
        TRANSACTION_STATUS,
        _state_as(KafkaTransactionStatus.ABORTED, "CompleteCommit"),
        ("committed", "roll back"),
    ),
    "the epoch is not compared": PlantedBug(
        TRANSACTION_STATUS, _epoch_ignored, ("another client's commit", "commit")
    ),
    "the producer id is not compared": PlantedBug(
        TRANSACTION_STATUS, _producer_id_ignored, ("another producer's commit", "commit")
    ),
    "InitProducerId on a branch that may commit": PlantedBug(
        "syncpoint.participants.kafka.twophase.completion.KafkaBranchCompleter.commit",
        _init_producer_before_commit,
        ("open", "commit"),
    ),
    "an abort is not followed by a fence": PlantedBug(
        "syncpoint.participants.kafka.twophase.completion.KafkaBranchCompleter._fence",
        _no_fence,
        ("open", "ask to abort"),
    ),
    "a rollback is EndTxn alone": PlantedBug(
        "syncpoint.participants.kafka.twophase.completion.KafkaBranchCompleter.rollback",
        _aborted_without_a_fence,
        ("open", "roll back"),
    ),
    "a producer that may still write is not fenced": PlantedBug(
        "syncpoint.participants.kafka.twophase.completion.may_still_write",
        lambda described, saved: False,
        ("aborted", "roll back"),
    ),
}
