"""Aliases for the import paths of release 0.1.0, loaded by `syncpoint.former`.

These modules are public under their 0.1.0 path and under their 0.2.0 path, which adds the prefix
`syncpoint.`. Both paths yield the same objects.

    coordinator, and its barrier, config, errors, model, participant, testing and testing.fixtures
    participants.conformance, .http, .kafka, .kafka.embedded, .memory, .postgres, .postgres.embedded
    saga, saga.handles

In `barrier`, `config`, `errors`, `model` and `participant`, only the names that they had in 0.6.0
are public. A later name is public if the API reference has it, under the path that it has there.

Of these modules only the listed names are public. A different 0.2.0 path is in parentheses.

    coordinator.blocking    BlockingCoordinator
    coordinator.cli         main, app
    coordinator.context     current, required (syncpoint.coordinator.transaction.context)
    coordinator.failpoint   install, reach (syncpoint.coordinator.runtime.failpoint)
    coordinator.metrics     Metrics
    coordinator.recovery    SweepResult (syncpoint.coordinator.engine.recovery)
    coordinator.scope       TransactionScope (syncpoint.coordinator.transaction.scope)
    coordinator.tracing     install

The names in `__all__`, but not their members, are public in `coordinator.log.sqlite`,
`coordinator.log.etcd`, `participants.kafka.cluster`, and `syncpoint.coordinator.log.postgresql`,
`.paxos`, `.zookeeper` and `.consul`. `SagaLock` is importable from `syncpoint.saga.locks`. Of
decorated steps and sagas only the documented members are public, and of `coordinator.measures` the
numbers.

`docs/operations/earlier-upgrades.md#renamed-names` lists the renamed settings and public names.
"""

# `former.py` and `hatch_build.py` execute this file by its path, so it must not import Syncpoint.

from __future__ import annotations

PACKAGES = (
    "coordinator",
    "coordinator.log",
    "coordinator.log.etcd",
    "coordinator.log.sqlite",
    "coordinator.testing",
    "participants",
    "participants.http",
    "participants.kafka",
    "participants.postgres",
    "saga",
)
"""The packages of 0.1.0. The current path of each adds the prefix `syncpoint.`."""

MODULES = {
    "coordinator.barrier": "syncpoint.coordinator.barrier",
    "coordinator.blocking": "syncpoint.coordinator.blocking",
    "coordinator.cli": "syncpoint.coordinator.cli",
    "coordinator.config": "syncpoint.coordinator.config",
    "coordinator.context": "syncpoint.coordinator.transaction.context",
    "coordinator.coordinator": "syncpoint.coordinator.coordinator",
    "coordinator.engine": "syncpoint.coordinator.engine.engine",
    "coordinator.errors": "syncpoint.coordinator.errors",
    "coordinator.failpoint": "syncpoint.coordinator.runtime.failpoint",
    "coordinator.log.base": "syncpoint.coordinator.log.base",
    "coordinator.log.memory": "syncpoint.coordinator.log.memory",
    "coordinator.log.register": "syncpoint.coordinator.log.state",
    "coordinator.measures": "syncpoint.coordinator.engine.statistics.stats",
    "coordinator.metrics": "syncpoint.coordinator.metrics",
    "coordinator.model": "syncpoint.coordinator.model",
    "coordinator.participant": "syncpoint.coordinator.participant",
    "coordinator.protocol": "syncpoint.coordinator.protocol",
    "coordinator.recovery": "syncpoint.coordinator.engine.recovery",
    "coordinator.scope": "syncpoint.coordinator.transaction.scope",
    "coordinator.sweep": "syncpoint.coordinator.engine.recovery.rules",
    "coordinator.testing.atomic": "syncpoint.coordinator.testing.assertions",
    "coordinator.testing.crash": "syncpoint.coordinator.testing.crash",
    "coordinator.testing.faults": "syncpoint.coordinator.testing.faults",
    "coordinator.testing.fixtures": "syncpoint.coordinator.testing.fixtures",
    "coordinator.testing.rollback": "syncpoint.coordinator.testing.rollback",
    "coordinator.tracing": "syncpoint.coordinator.tracing",
    "coordinator.transactional": "syncpoint.coordinator.transaction.transaction",
    "participants.conformance": "syncpoint.participants.conformance",
    "participants.http.asgi": "syncpoint.participants.http.asgi",
    "participants.http.participant": "syncpoint.participants.http.participant",
    "participants.http.wsgi": "syncpoint.participants.http.wsgi",
    "participants.kafka.cluster": "syncpoint.participants.kafka.client.cluster",
    "participants.kafka.connections": "syncpoint.participants.kafka.client.pool",
    "participants.kafka.consuming": "syncpoint.participants.kafka.consumer",
    "participants.kafka.embedded": "syncpoint.participants.kafka.embedded",
    "participants.kafka.participant": "syncpoint.participants.kafka.participant",
    "participants.kafka.relay": "syncpoint.participants.kafka.relay",
    "participants.memory": "syncpoint.participants.memory",
    "participants.postgres.embedded": "syncpoint.participants.postgres.embedded",
    "participants.postgres.participant": "syncpoint.participants.postgres.participant",
    "participants.postgres.replies": "syncpoint.participants.postgres.sql.responses",
    "saga.compensation": "syncpoint.saga.definition.step",
    "saga.handles": "syncpoint.saga.handles",
    "saga.model": "syncpoint.saga.core.model",
    "saga.sagas": "syncpoint.saga.sagas",
}
"""Maps each module of 0.1.0 to its current path. Update the target when you move a module."""

RENAMED = {
    "coordinator.participant": {"Meets": "NeedsParticipants"},
    "coordinator.scope": {"Home": "LoopHost"},
    "coordinator.tracing": {"Course": "SagaSpan"},
}
"""For a module of 0.1.0, maps its former attribute names to the current ones."""
