"""Classify the errors that brokers return while a branch is open.

An error is either retriable or fails the branch. The codes are those of Kafka's protocol guide.
"""

from __future__ import annotations

from collections.abc import Iterable

from syncpoint.coordinator.errors import TransactionAborted
from syncpoint.participants.kafka.messages import COORDINATOR_MOVES, Code, code_name
from syncpoint.participants.kafka.replies import right_needed

UNKNOWN_PLACE = frozenset({Code.UNKNOWN_TOPIC_OR_PARTITION, Code.LEADER_NOT_AVAILABLE})
"""The broker does not know the partition or its leader: the topic is new or was deleted."""

GOES_AGAIN = (
    UNKNOWN_PLACE
    | COORDINATOR_MOVES
    | {
        Code.REBALANCE_IN_PROGRESS,
        Code.NOT_LEADER_OR_FOLLOWER,
        Code.REQUEST_TIMED_OUT,
        Code.REPLICA_NOT_AVAILABLE,
        Code.NETWORK_EXCEPTION,
        Code.NOT_ENOUGH_REPLICAS,
        Code.NOT_ENOUGH_REPLICAS_AFTER_APPEND,
        Code.CONCURRENT_TRANSACTIONS,
        Code.OPERATION_NOT_ATTEMPTED,
        Code.KAFKA_STORAGE_ERROR,
    }
)

_ENDED = frozenset(
    {
        Code.INVALID_PRODUCER_EPOCH,
        Code.INVALID_TXN_STATE,
        Code.INVALID_PRODUCER_ID_MAPPING,
        Code.PRODUCER_FENCED,
        Code.TRANSACTION_ABORTABLE,
        Code.OUT_OF_ORDER_SEQUENCE_NUMBER,
        Code.UNKNOWN_PRODUCER_ID,
    }
)
"""The transaction was finished elsewhere or its records were lost. A new one may succeed."""

_NO_MEMBER = frozenset({Code.ILLEGAL_GENERATION, Code.UNKNOWN_MEMBER_ID, Code.FENCED_INSTANCE_ID})

_WHY = {
    Code.MESSAGE_TOO_LARGE: "it is larger than the topic's max.message.bytes allows: make its "
    "records smaller, lower max_batch_size, or raise max.message.bytes",
    Code.RECORD_LIST_TOO_LARGE: "it is larger than a segment of the topic: make it smaller",
    Code.INVALID_RECORD: "the topic rejects this record: a compacted topic requires a key",
    Code.INVALID_TIMESTAMP: "the timestamp is too far from the broker's clock: see the topic's "
    "message.timestamp.before.max.ms and message.timestamp.after.max.ms",
    Code.INVALID_TRANSACTION_TIMEOUT: (
        "the broker does not allow this timeout: see transaction.max.timeout.ms"
    ),
}


class NoMember(TransactionAborted):
    """The consumer whose offsets were to be committed is no longer a member of its group."""


def refusal(target: str, code: int) -> TransactionAborted:
    """Return the exception that fails a branch after error `code` for a partition or group."""
    if code in _ENDED:
        reason = f"the branch was ended, or lost, at the broker while it sent {target}"
        return TransactionAborted(f"{reason}: {code_name(code)}", retryable=True)
    if code in _NO_MEMBER:
        return NoMember(
            f"the offsets of {target} were rejected: the consumer is no longer a member of its "
            f"group, and another one may have its partitions: {code_name(code)}"
        )
    hint = next((hint for hint_code, hint in _WHY.items() if hint_code == code), "")
    if code == Code.TOPIC_AUTHORIZATION_FAILED:
        hint = "grant WRITE and DESCRIBE on the topic"
    elif right_needed(code):
        hint = f"grant {right_needed(code)}"
    reason = f"the broker rejected the write to {target}: {code_name(code)}"
    return TransactionAborted(f"{reason}: {hint}" if hint else reason)


def worst(codes: Iterable[int]) -> int:
    """Return the first fatal error code, or else the first retriable one, or else 0."""
    failed = [code for code in codes if code != Code.NONE]
    return next((code for code in failed if code not in GOES_AGAIN), failed[0] if failed else 0)
