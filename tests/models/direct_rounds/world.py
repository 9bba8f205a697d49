"""Relays that run `direct_protocol` against models of the outbox table and of the brokers.

Any request can take effect and lose its response, or arrive at any later time, or never. There are
no clocks, so a relay may also resolve an intent whose owner is still running. The brokers follow
KIP-890; `integration/kafka/test_direct_faults.py` runs the same cases on real ones.

While the synchronous standby is cut off, a request that writes fails, but every relay sees its
changes. The standby then either catches up, or is promoted without them.
"""

from __future__ import annotations

from typing import NamedTuple

from syncpoint.participants.kafka.relay import direct_protocol as protocol
from syncpoint.participants.kafka.relay.direct_protocol import (
    DirectState,
    IntentStatus,
    Reply,
    RoundIntent,
    RoundProducer,
    Step,
)
from tests.models.simulation.checkers import Violation

PRODUCER_ID = 7
READING_STEPS = {Step.CONFIRM_INTENT, Step.DESCRIBE, Step.CONFIRM_RESTORE}
WRITING_STEPS = set(Step) - READING_STEPS - {Step.CREATE_PRODUCER}


class Bounds(NamedTuple):
    relays: int = 2
    rows: int = 2
    faults: int = 2
    restores: bool = False
    """Whether the database may be restored from a backup. Rows may then be published twice."""
    failovers: bool = False
    """Whether the synchronous standby may be cut off."""


class Table(NamedTuple):
    rows: tuple[int, ...] = ()
    intent: RoundIntent | None = None
    is_intent_restored: bool = False


class CutOffStandby(NamedTuple):
    table: Table
    inserted: int


class TransactionalId(NamedTuple):
    state: str = "Empty"
    epoch: int = 0
    records: tuple[int, ...] = ()


class State(NamedTuple):
    relays: tuple[DirectState, ...]
    ids: tuple[tuple[TransactionalId | None, ...], ...]
    """The ids that each relay has created. None has expired."""
    faults_left: int
    table: Table = Table()
    inserted: int = 0
    topic: tuple[int, ...] = ()
    late: frozenset[DirectState] = frozenset()
    """The senders' states, which determine their requests."""
    backup: Table | None = None
    is_restored: bool = False
    standby: CutOffStandby | None = None

    def find_id(self, producer):
        relay, number = map(int, producer.transactional_id.split("-"))
        return self.ids[relay][number]

    def with_id(self, producer, value):
        relay, number = map(int, producer.transactional_id.split("-"))
        return self._replace(ids=put(self.ids, relay, put(self.ids[relay], number, value)))

    def with_relay(self, number, relay):
        return self._replace(relays=put(self.relays, number, relay))

    def list_producers(self):
        """Yield the current producer of each id that the brokers know, with the id's state."""
        for relay, ids in enumerate(self.ids):
            for number, each in enumerate(ids):
                if each is not None:
                    yield RoundProducer(f"{relay}-{number}", PRODUCER_ID, each.epoch), each


def put(items, index, value):
    return (*items[:index], value, *items[index + 1 :])


class DirectWorld:
    """The moves of the model, in the form that `exhaustive.search` explores."""

    def __init__(self, bounds):
        self.bounds = bounds
        self.last = ("begins",)
        self.steps_seen = set()

    def start(self):
        count = self.bounds.relays
        return State((DirectState(),) * count, ((),) * count, self.bounds.faults)

    def moves(self, state):
        for label, following in self._ordinary_moves(state):
            yield label, False, self._check(label, following)
        if state.faults_left:
            for label, following in self._faults(state._replace(faults_left=state.faults_left - 1)):
                yield label, True, self._check(label, following)

    def _check(self, label, state):
        self.last = label
        if lost := set(range(1, state.inserted + 1)) - {*state.topic, *state.table.rows}:
            raise Violation("I1", f"rows {lost} are lost")
        if not state.is_restored and state.topic != tuple(range(1, len(state.topic) + 1)):
            raise Violation("I1", f"the topic has {state.topic}")
        if phantoms := {row for row in state.topic if row > state.inserted}:
            raise Violation("I1", f"rows {phantoms} were published, but a failover lost them")
        return state

    def is_end(self, state):
        """All rows are published and deleted, unless the brokers have forgotten an outcome."""
        intent = state.table.intent
        if intent is not None:
            return state.find_id(intent.producer) is None and not state.table.is_intent_restored
        return state.inserted == self.bounds.rows and not state.table.rows

    def format_label(self, label):
        return " ".join(map(str, label))

    def describe(self, state):
        return [repr(state)]

    # Moves.

    def _ordinary_moves(self, state):
        table = state.table
        if state.inserted < self.bounds.rows:
            row = state.inserted + 1
            inserted = table._replace(rows=(*table.rows, row))
            yield ("insert", row), state._replace(inserted=row, table=inserted)
        for producer, each in state.list_producers():
            if each.state.startswith("Prepare"):
                completed = each._replace(state=each.state.replace("Prepare", "Complete"))
                yield ("markers of", producer), state.with_id(producer, completed)
            elif each.state == "Ongoing" and state.is_restored and not _is_used(state, producer):
                yield ("timeout of", producer), self._abort(state, producer)[0]
        if state.standby is not None:
            connected = state._replace(standby=None)
            yield ("the standby catches up",), connected
            yield ("the standby is promoted",), connected._replace(**state.standby._asdict())
        for sender in state.late:
            rest = state._replace(late=state.late - {sender})
            yield ("late", sender), self.perform(rest, sender)[0]
        for number, relay in enumerate(state.relays):
            if relay.step is not None:
                yield from self._step(state, number)
                continue
            yield (number, "begins"), state.with_relay(number, protocol.begin_round(relay))
            if table.intent is not None and not _has_live_owner(state):
                yield self._resolve(state, number)

    def _step(self, state, number):
        relay = state.relays[number]
        self.steps_seen.add(relay.step)
        if relay.step is Step.CREATE_PRODUCER:
            ids = (*state.ids[number], TransactionalId())
            result = RoundProducer(f"{number}-{len(ids) - 1}", PRODUCER_ID, 0)
            following = state._replace(ids=put(state.ids, number, ids))
        else:
            following, result = self.perform(state, relay)
        if result is not None:
            label = (number, relay.step, result)
            yield label, following.with_relay(number, protocol.advance(relay, result))

    def _resolve(self, state, number):
        resolving = protocol.begin_resolving(state.relays[number], state.table.intent)
        return (number, "finds", state.table.intent), state.with_relay(number, resolving)

    def _faults(self, state):
        for number, relay in enumerate(state.relays):
            if relay.step is None:
                yield (number, "crashes"), state.with_relay(number, DirectState())
                if _has_live_owner(state):
                    yield self._resolve(state, number)
                continue
            pending = state._replace(late=state.late | {relay})
            sent = pending if relay.step in WRITING_STEPS else state
            outcomes = {
                "fails": protocol.advance(relay, Reply.FAILED),
                "is cancelled": protocol.cancel(relay),
                "crashes": DirectState(),
            }
            for fault, following in outcomes.items():
                yield (number, fault, "in", relay.step), sent.with_relay(number, following)
            if relay.step is Step.DESCRIBE and (found := state.find_id(relay.intent.producer)):
                # Kafka 4.0.0 shows the epoch of a timeout's abort that it has failed to store.
                epoch = found.epoch + (found.state == "Ongoing")
                shown = relay.intent.producer, found.state, PRODUCER_ID, epoch
                following = protocol.advance(relay, protocol.classify_id_state(*shown))
                yield (number, "sees", shown), state.with_relay(number, following)
            if relay.step is Step.WRITE:
                partial, _ = self._write(state, relay.intent.producer, relay.intent.ids[:1])
                failed = protocol.advance(relay, Reply.FAILED)
                yield (number, "writes one record"), partial.with_relay(number, failed)
                refused = protocol.advance(relay, Reply.REFUSED)
                yield (number, "finds a row that must wait"), state.with_relay(number, refused)
        for producer, each in state.list_producers():
            if each.state == "Ongoing":
                yield ("timeout of", producer), self._abort(state, producer)[0]
            elif each.state.startswith("Complete"):
                yield ("expiry of", producer), state.with_id(producer, None)
        if self.bounds.failovers and state.standby is None:
            standby = CutOffStandby(state.table, state.inserted)
            yield ("the standby is cut off",), state._replace(standby=standby)
        if self.bounds.restores and not state.is_restored:
            yield from self._back_up_or_restore(state)

    def _back_up_or_restore(self, state):
        if state.backup is None:
            yield ("backup",), state._replace(backup=state.table, faults_left=state.faults_left + 1)
            return
        # The application repeats the transactions that the backup lacks.
        rows = tuple(sorted({*state.backup.rows, *state.table.rows}))
        table = Table(rows, state.backup.intent, is_intent_restored=True)
        stopped = self.start().relays
        yield (
            ("restore",),
            state._replace(table=table, relays=stopped, late=frozenset(), is_restored=True),
        )

    # The servers.

    def perform(self, state, relay):
        """Return the state after a relay's request, and its result, or None if it must wait."""
        following, result = self.execute(state, relay)
        is_unconfirmed = state.standby is not None and following.table != state.table
        return following, Reply.FAILED if is_unconfirmed else result

    def execute(self, state, relay):
        """Like `perform`, without the wait for the standby that follows a change of the table."""
        intent = relay.intent
        match relay.step:
            case Step.CLAIM:
                return self._claim(state, relay)
            case Step.WRITE:
                return self._write(state, intent.producer, intent.ids)
            case Step.COMMIT:
                return self._commit(state, intent.producer)
            case Step.SKIP_EPOCH:
                following, reply = self._abort(state, intent.producer)
                return following, Reply.DONE if reply is Reply.DONE else Reply.FAILED
            case Step.CONFIRM_INTENT:
                if state.table.intent != intent:
                    return state, Reply.REFUSED
                return state, Reply.DONE if state.standby is None else Reply.FAILED
            case Step.DESCRIBE:
                found = state.find_id(intent.producer)
                if found is None:
                    return state, IntentStatus.UNKNOWN
                arguments = intent.producer, found.state, PRODUCER_ID, found.epoch
                return state, protocol.classify_id_state(*arguments)
            case Step.ABORT:
                return self._abort(state, intent.producer)
            case Step.CONFIRM_RESTORE:
                is_original = state.table.intent == intent and not state.table.is_intent_restored
                return state, Reply.FAILED if is_original else Reply.DONE
        ids = intent.ids if relay.step is Step.DELETE_ROWS else ()
        return state._replace(table=self.delete(state.table, intent, ids)), Reply.DONE

    def delete(self, table, intent, ids):
        if table.intent is None or table.intent.producer != intent.producer:
            return table
        return Table(tuple(row for row in table.rows if row not in ids))

    def _claim(self, state, relay):
        table = state.table
        if relay.published is not None:
            table = self.delete(table, relay.published, relay.published.ids)
        if table.intent is not None or not table.rows:
            return state._replace(table=table), ()
        claimed = Table(table.rows, RoundIntent(relay.producers[0], table.rows))
        return state._replace(table=claimed), table.rows

    def _write(self, state, producer, rows):
        found = state.find_id(producer)
        if found is None or found.epoch != producer.epoch:
            return state, Reply.FAILED
        if found.state.startswith("Prepare"):
            return state, None  # CONCURRENT_TRANSACTIONS
        records = (*found.records, *rows[len(found.records) :])  # sequence numbers drop repeats
        return state.with_id(producer, TransactionalId("Ongoing", found.epoch, records)), Reply.DONE

    def _commit(self, state, producer):
        found = state.find_id(producer)
        if found is None or (found.state, found.epoch) != ("Ongoing", producer.epoch):
            return state, Reply.FAILED
        committed = state.with_id(producer, TransactionalId("PrepareCommit", found.epoch + 1))
        return committed._replace(topic=state.topic + found.records), Reply.DONE

    def _abort(self, state, producer):
        found = state.find_id(producer)
        if found is None or found.state.startswith("Prepare"):
            return state, Reply.REFUSED
        if found.epoch == producer.epoch:
            aborted = TransactionalId("PrepareAbort", found.epoch + 1)
            return state.with_id(producer, aborted), Reply.DONE
        is_repeat = (found.state, found.epoch) == ("CompleteAbort", producer.epoch + 1)
        return state, Reply.DONE if is_repeat else Reply.REFUSED


def _has_live_owner(state):
    """Return whether the stored intent's round is running. To abort it counts as a fault."""
    return state.table.intent is not None and _is_used(state, state.table.intent.producer)


def _is_used(state, producer):
    return any(
        relay.step in (Step.WRITE, Step.COMMIT) and relay.intent.producer == producer
        for relay in state.relays
    )
