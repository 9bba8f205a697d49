"""Classify the errors that brokers return while a branch is open.

An error is either retriable or fails the branch. The codes are those of Kafka's protocol guide.
"""

from __future__ import annotations

from collections.abc import Iterable

from syncpoint.coordinator.errors import TransactionAborted

from ..client.requests import COORDINATOR_ERRORS, KafkaErrorCode, format_error_code
from ..twophase.responses import required_acl

UNKNOWN_PARTITION_ERRORS = frozenset(
    {KafkaErrorCode.UNKNOWN_TOPIC_OR_PARTITION, KafkaErrorCode.LEADER_NOT_AVAILABLE}
)
"""The broker does not know the partition or its leader: the topic is new or was deleted."""

RETRIABLE_ERRORS = (
    UNKNOWN_PARTITION_ERRORS
    | COORDINATOR_ERRORS
    | {
        KafkaErrorCode.REBALANCE_IN_PROGRESS,
        KafkaErrorCode.NOT_LEADER_OR_FOLLOWER,
        KafkaErrorCode.REQUEST_TIMED_OUT,
        KafkaErrorCode.REPLICA_NOT_AVAILABLE,
        KafkaErrorCode.NETWORK_EXCEPTION,
        KafkaErrorCode.NOT_ENOUGH_REPLICAS,
        KafkaErrorCode.NOT_ENOUGH_REPLICAS_AFTER_APPEND,
        KafkaErrorCode.CONCURRENT_TRANSACTIONS,
        KafkaErrorCode.OPERATION_NOT_ATTEMPTED,
        KafkaErrorCode.KAFKA_STORAGE_ERROR,
    }
)

_TRANSACTION_LOST_ERRORS = frozenset(
    {
        KafkaErrorCode.INVALID_PRODUCER_EPOCH,
        KafkaErrorCode.INVALID_TXN_STATE,
        KafkaErrorCode.INVALID_PRODUCER_ID_MAPPING,
        KafkaErrorCode.PRODUCER_FENCED,
        KafkaErrorCode.TRANSACTION_ABORTABLE,
        KafkaErrorCode.OUT_OF_ORDER_SEQUENCE_NUMBER,
        KafkaErrorCode.UNKNOWN_PRODUCER_ID,
    }
)
"""The transaction was finished elsewhere or its records were lost. A new one may succeed."""

_MEMBERSHIP_ERRORS = frozenset(
    {
        KafkaErrorCode.ILLEGAL_GENERATION,
        KafkaErrorCode.UNKNOWN_MEMBER_ID,
        KafkaErrorCode.FENCED_INSTANCE_ID,
    }
)

_HINTS = {
    KafkaErrorCode.MESSAGE_TOO_LARGE: (
        "it is larger than the topic's max.message.bytes allows: "
        "make its "
        "records smaller, lower max_batch_size, or raise max.message.bytes"
    ),
    KafkaErrorCode.RECORD_LIST_TOO_LARGE: (
        "it is larger than a segment of the topic: make it smaller"
    ),
    KafkaErrorCode.INVALID_RECORD: (
        "the topic rejects this record: a compacted topic requires a key"
    ),
    KafkaErrorCode.INVALID_TIMESTAMP: (
        "the timestamp is too far from the broker's clock: see the "
        "topic's "
        "message.timestamp.before.max.ms and message.timestamp.after.max.ms"
    ),
    KafkaErrorCode.INVALID_TRANSACTION_TIMEOUT: (
        "the broker does not allow this timeout: see transaction.max.timeout.ms"
    ),
}


class GroupMembershipLost(TransactionAborted):
    """The consumer whose offsets were to be committed is no longer a member of its group."""


def abort_error(target: str, code: int) -> TransactionAborted:
    """Return the exception that fails a branch after error `code` for a partition or group."""
    if code in _TRANSACTION_LOST_ERRORS:
        reason = f"the branch was ended, or lost, at the broker while it sent {target}"
        return TransactionAborted(f"{reason}: {format_error_code(code)}", retryable=True)
    if code in _MEMBERSHIP_ERRORS:
        return GroupMembershipLost(
            f"the offsets of {target} were rejected: the consumer is no longer a member of its "
            f"group, and another one may have its partitions: {format_error_code(code)}"
        )
    hint = next((hint for hint_code, hint in _HINTS.items() if hint_code == code), "")
    if code == KafkaErrorCode.TOPIC_AUTHORIZATION_FAILED:
        hint = "grant WRITE and DESCRIBE on the topic"
    elif required_acl(code):
        hint = f"grant {required_acl(code)}"
    reason = f"the broker rejected the write to {target}: {format_error_code(code)}"
    return TransactionAborted(f"{reason}: {hint}" if hint else reason)


def most_severe_code(codes: Iterable[int]) -> int:
    """Return the first fatal error code, or else the first retriable one, or else 0."""
    failed = [code for code in codes if code != KafkaErrorCode.NONE]
    return next(
        (code for code in failed if code not in RETRIABLE_ERRORS), failed[0] if failed else 0
    )
