"""The state machine of direct rounds, which publish outbox rows without a global transaction.

One database request *claims* the first rows: it stores an intent that names them, and the Kafka
producer and epoch that will send them. Kafka's commit is the decision. The next claim deletes the
rows together with their intent.

Any relay can resolve an intent. It aborts that epoch, which fences the owner, unless the brokers
show that the commit came first. Four rules keep their answer valid:

1. A transaction begins or is aborted only after its intent is durable. An intent that is merely
   visible may be missing from a synchronous standby, which then still has the id's previous one.
2. A participant has at most one intent, and no relay reads rows while it exists.
3. A transactional id is used again only after a commit or an abort without records, and after its
   intent has been deleted. Both bump the epoch, so no two intents have the same key.
4. A claim is sent once. If it fails, its producer is never used, since it may still take effect.

Nothing depends on a clock. This module does no I/O: `direct` performs each `Step`, and passes the
result to `advance`.
"""

from __future__ import annotations

from enum import Enum, auto

import msgspec
from msgspec.structs import replace

PRODUCER_COUNT = 2
"""Producers take turns, because one is busy until the markers of its commit are written."""
MAX_EPOCH = 32_000
"""An id is dropped at this epoch, before the brokers would change its producer id."""


class DirectState(msgspec.Struct, frozen=True):
    """All that one relay knows about direct rounds. A crash loses it without harm.

    Attributes:
        step: The request to perform, or None between rounds.
        intent: The subject of `step`, once there is one.
        producers: Those that no stored intent names. A claim uses the first.
        published: This relay's committed intent, until it is known to be deleted.
    """

    step: Step | None = None
    intent: RoundIntent | None = None
    producers: tuple[RoundProducer, ...] = ()
    published: RoundIntent | None = None


class RoundProducer(msgspec.Struct, frozen=True):
    """The identity of one Kafka transaction: each has an epoch of its own (KIP-890)."""

    transactional_id: str
    producer_id: int
    epoch: int

    def encode(self) -> str:
        """Return the key of this transaction's intent, which is a stored format."""
        return f"{self.transactional_id}/{self.producer_id}/{self.epoch}"

    @classmethod
    def decode(cls, key: str) -> RoundProducer:
        transactional_id, producer_id, epoch = key.split("/")
        return cls(transactional_id, int(producer_id), int(epoch))


class RoundIntent(msgspec.Struct, frozen=True):
    """A Kafka transaction, and the ids of the rows that it publishes."""

    producer: RoundProducer
    ids: tuple[int, ...]


class Step(Enum):
    """A request of a direct round. Each may also end with `Reply.FAILED`."""

    CREATE_PRODUCER = auto()
    """Initialize a new transactional id. The result is its `RoundProducer`."""
    CLAIM = auto()
    """Delete `published` and store a new intent, atomically. The result is its ids, if any."""
    WRITE = auto()
    """Send the records, and wait for their acknowledgment."""
    COMMIT = auto()
    SKIP_EPOCH = auto()
    """Abort a transaction that has not begun, so that its id can serve another round."""
    CONFIRM_INTENT = auto()
    """Wait until the synchronous standbys have an intent that was found in the table."""
    DESCRIBE = auto()
    """Ask the brokers about the transaction. The result is an `IntentStatus`."""
    ABORT = auto()
    CONFIRM_RESTORE = auto()
    """Fail unless the intent was written to another database, or for another Kafka cluster."""
    DELETE_ROWS = auto()
    """Delete the intent and its rows, if the intent still exists."""
    DELETE_INTENT = auto()
    """Delete the intent if it still exists, so that its rows are published by a later round."""


class Reply(Enum):
    """The result of a step that returns no data."""

    DONE = auto()
    REFUSED = auto()
    """The brokers did not abort the transaction, which may have committed meanwhile. Or the intent
    that was to be confirmed is gone. Or the rows need an ordinary round, and none was sent."""
    FAILED = auto()
    """The request may have taken effect, or may still do so."""


class IntentStatus(Enum):
    """What the state of a transactional id shows about the transaction of one epoch."""

    UNDECIDED = auto()
    COMMITTED = auto()
    ABORTED = auto()
    SUPERSEDED = auto()
    """The id has moved on. By rule 3, an intent that still exists is in a restored database."""
    UNKNOWN = auto()
    """The brokers have forgotten the id, or another client has initialized it."""


StepResult = RoundProducer | tuple[int, ...] | IntentStatus | Reply

_AFTER_DESCRIBE = {
    IntentStatus.UNDECIDED: Step.ABORT,
    IntentStatus.COMMITTED: Step.DELETE_ROWS,
    IntentStatus.ABORTED: Step.DELETE_INTENT,
    IntentStatus.SUPERSEDED: Step.DELETE_INTENT,  # published again, like the backup's other rows
    IntentStatus.UNKNOWN: Step.CONFIRM_RESTORE,
}


def begin_round(state: DirectState) -> DirectState:
    """Begin to publish the next rows."""
    has_producers = len(state.producers) >= PRODUCER_COUNT
    return replace(state, step=Step.CLAIM if has_producers else Step.CREATE_PRODUCER)


def begin_resolving(state: DirectState, intent: RoundIntent) -> DirectState:
    """Begin to finish an intent that was found in the table, whichever relay stored it."""
    step = Step.DELETE_ROWS if intent == state.published else Step.CONFIRM_INTENT
    return replace(state, step=step, intent=intent)


def advance(state: DirectState, result: StepResult) -> DirectState:
    """Return the state after the current step has ended with `result`."""
    match state.step, result:
        case Step.CREATE_PRODUCER, RoundProducer() as producer:
            return begin_round(replace(state, producers=(*state.producers, producer)))
        case Step.CLAIM, ():
            return DirectState(producers=state.producers)
        case Step.CLAIM, tuple() as ids:
            intent = RoundIntent(state.producers[0], ids)
            return DirectState(Step.WRITE, intent, state.producers[1:])
        case Step.CLAIM, Reply.FAILED:
            return DirectState(producers=state.producers[1:], published=state.published)
        case Step.WRITE, Reply.DONE:
            return replace(state, step=Step.COMMIT)
        case Step.WRITE, Reply.FAILED:  # only the owner commits, and it now never will
            return replace(state, step=Step.DELETE_INTENT)
        case Step.WRITE, Reply.REFUSED:
            return replace(state, step=Step.SKIP_EPOCH)
        case Step.SKIP_EPOCH, Reply.DONE:
            return replace(state, step=Step.DELETE_INTENT, producers=_return_producer(state))
        case Step.SKIP_EPOCH, Reply.FAILED:
            return replace(state, step=Step.DELETE_INTENT)
        case Step.COMMIT, Reply.DONE:
            return DirectState(producers=_return_producer(state), published=state.intent)
        case (Step.COMMIT, Reply.FAILED) | (Step.ABORT, Reply.REFUSED):
            return replace(state, step=Step.DESCRIBE)
        case Step.CONFIRM_INTENT, Reply.DONE:
            return replace(state, step=Step.DESCRIBE)
        case Step.CONFIRM_INTENT, Reply.REFUSED:
            return _end_round(state)
        case Step.DESCRIBE, IntentStatus() as status:
            return replace(state, step=_AFTER_DESCRIBE[status])
        case Step.ABORT | Step.CONFIRM_RESTORE, Reply.DONE:
            return replace(state, step=Step.DELETE_INTENT)
        case Step.DELETE_ROWS | Step.DELETE_INTENT, Reply.DONE:
            published = None if state.intent == state.published else state.published
            return DirectState(producers=state.producers, published=published)
        case _, Reply.FAILED:
            return _end_round(state)
    raise AssertionError(f"{result!r} is not a result of {state.step}")


def cancel(state: DirectState) -> DirectState:
    """Return the state after the current step was interrupted. A later round finds the intent."""
    return _end_round(advance(state, Reply.FAILED))


def classify_id_state(
    producer: RoundProducer, state: str, producer_id: int, epoch: int
) -> IntentStatus:
    """Return the status of a producer's transaction, given DescribeTransactions for its id.

    Each commit and abort bumps the epoch, so a state at the producer's own epoch shows an open
    transaction or the previous one. Kafka 4.0.0 bumps it twice on a timeout, which is reported as
    superseded and has the effect of an abort. It shows the first bump before that abort is durable.
    """
    bumps = epoch - producer.epoch
    if producer_id != producer.producer_id or bumps < 0 or (bumps > 0 and state == "Empty"):
        return IntentStatus.UNKNOWN
    if bumps == 0 or state == "PrepareEpochFence" or (bumps == 1 and state == "Ongoing"):
        return IntentStatus.UNDECIDED
    if bumps == 1 and state in ("PrepareCommit", "CompleteCommit"):
        return IntentStatus.COMMITTED
    if bumps == 1 and state in ("PrepareAbort", "CompleteAbort"):
        return IntentStatus.ABORTED
    return IntentStatus.SUPERSEDED


def _return_producer(state: DirectState) -> tuple[RoundProducer, ...]:
    """Return the producers, with the next epoch of the one whose transaction has just ended."""
    assert state.intent is not None
    producer = state.intent.producer
    if producer.epoch >= MAX_EPOCH:
        return state.producers
    return *state.producers, replace(producer, epoch=producer.epoch + 1)


def _end_round(state: DirectState) -> DirectState:
    return replace(state, step=None, intent=None)
