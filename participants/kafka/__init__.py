"""Kafka as a transaction participant, with an outbox, its relay, and transactional consumers.

The steps below follow one record in mode `outbox`. In the other modes, `send()` enlists a branch in
`resource_manager`, `producer/` writes the record, and `twophase/` ends its Kafka transaction.
`importlinter.toml` lists the layers of this package. `embedded/` runs brokers for tests.

**1. It is stored.** `participant.Kafka.send` passes it to `outbox.outbox.Outbox`, which inserts a
row in the transaction's database branch. With `connection=`, `outbox.sender` inserts it on the
caller's connection instead. No broker is contacted. `outbox.relay_signal` wakes a relay.

**2. A relay chooses it.** `relay.rounds.Relay` takes the outbox's advisory lock, and reads the
first rows for a *round*. It leaves out those that wait for a prepared transaction (`relay.waits`)
or cannot be written (`relay.topic_health`), with the later rows of their topics.

**3. The round commits.** Its records commit in one Kafka transaction, and its rows are deleted if
and only if they do. An *intent* is a row that names a round's rows until then (`relay.intents`). A
relay finishes any intent before it chooses other rows. A round is of the first kind that applies:

| kind      | chosen when                                | after a crash, finished by           |
|-----------|--------------------------------------------|--------------------------------------|
| direct    | `direct_rounds` is on, and few rows wait   | any relay                            |
| two-phase | the database can prepare                   | any coordinator's recovery sweep     |
| keyed     | the database cannot prepare                | any relay with the same decision log |

- A direct round (`relay.direct_protocol`) also needs `Relay.run`, Kafka 4, and rows that are small
  and all ready. One request replaces step 2 and stores an intent. Kafka then commits, and the next
  round deletes the intent and its rows. After a crash, a relay deletes both if the brokers show a
  commit. Otherwise it aborts the Kafka transaction, and deletes only the intent.
- A two-phase round (`relay.commits`) is one global transaction that deletes the rows and sends the
  records, with Kafka as its last resource. Its prepared branch keeps the lock until it ends.
- A keyed round (`relay.batches`) stores an intent, sends the records under the intent's idempotency
  key, and deletes the intent and its rows. After a crash, a relay repeats the last two steps. The
  key prevents it from sending the records twice.

If an intent's outcome is unknown, because its idempotency key or Kafka's transactional id may have
expired, the relay stops publishing, and its error tells an operator what to check.

**4. A handler gets it.** `Kafka.consumer` has recorded the handler (`declarations/`), and
`service.run_consumers` runs a `consumer.member.Consumer` for it. `consumer.partitions` gets the
committed record, and `consumer.handlers` calls the handler in a global transaction. That also
advances the group's position (`consumer.position_rows`), so both commit or neither does.
"""

from __future__ import annotations

from syncpoint.coordinator.errors import requires_extra

with requires_extra("kafka"):
    from .client.cluster import KafkaUnavailable
    from .consumer import Consumer, PositionLost
    from .participant import Kafka
    from .relay import Relay

__all__ = ["Consumer", "Kafka", "KafkaUnavailable", "PositionLost", "Relay"]
