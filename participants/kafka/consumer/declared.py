"""Create the consumers of the handlers that are decorated with `Kafka.consumer`."""

from __future__ import annotations

import dataclasses

from syncpoint.coordinator import Coordinator
from syncpoint.coordinator.transaction.labels import MAX_NAME_CHARACTERS

from ..participant import Kafka
from .handlers import RecordHandler
from .member import Consumer


@dataclasses.dataclass(frozen=True)
class DeclaredConsumer:
    """A declared handler, with a consumer that can run it."""

    events: Kafka
    group: str
    consumer: Consumer
    handler: RecordHandler


def list_declared(coordinator: Coordinator) -> list[DeclaredConsumer]:
    """Return a new consumer for each declared handler. The coordinator need not be open."""
    return [
        _create_consumer(coordinator, events, group)
        for events in coordinator.participants
        if isinstance(events, Kafka)
        for group in events._declared
    ]


def _create_consumer(coordinator: Coordinator, events: Kafka, group: str) -> DeclaredConsumer:
    declaration = events._declared[group]
    coordinator._resolve_timeout(declaration.arguments["timeout"])  # raises above `max_timeout`
    consumer = Consumer(coordinator, events, declaration.topics, group, **declaration.arguments)
    name = getattr(declaration.handler, "__name__", type(declaration.handler).__name__)
    consumer._handlers.transaction_name = name[:MAX_NAME_CHARACTERS]
    return DeclaredConsumer(events, group, consumer, declaration.handler)
