"""`deliver`: run a declared Kafka handler on one record, without a broker.

aiokafka is optional, so the functions import it and the Kafka adapter when they are called.
"""

from __future__ import annotations

import sys
import time
from collections.abc import Awaitable, Callable, Coroutine
from typing import TYPE_CHECKING, Any, overload

from ..coordinator import Coordinator
from ..errors import ConfigurationError
from ..transaction.decorator import get_function_name

if TYPE_CHECKING:
    from aiokafka.structs import ConsumerRecord

    from syncpoint.participants.kafka.consumer.declared import DeclaredConsumer
    from syncpoint.participants.kafka.producer.records import Headers


@overload
def deliver(  # type: ignore[overload-overlap]
    coordinator: Coordinator,
    handler: Callable[[Any], Awaitable[object]],
    value: bytes | str | None = None,
    *,
    json: object = ...,
    key: bytes | str | None = None,
    headers: Headers = (),
    topic: str | None = None,
    partition: int = 0,
    offset: int = 0,
    timestamp_ms: int | None = None,
    group: str | None = None,
) -> Coroutine[Any, Any, None]: ...


@overload
def deliver(
    coordinator: Coordinator,
    handler: Callable[[Any], object],
    value: bytes | str | None = None,
    *,
    json: object = ...,
    key: bytes | str | None = None,
    headers: Headers = (),
    topic: str | None = None,
    partition: int = 0,
    offset: int = 0,
    timestamp_ms: int | None = None,
    group: str | None = None,
) -> None: ...


def deliver(
    coordinator: Coordinator,
    handler: Callable[[Any], object],
    value: bytes | str | None = None,
    *,
    json: object = ...,
    key: bytes | str | None = None,
    headers: Headers = (),
    topic: str | None = None,
    partition: int = 0,
    offset: int = 0,
    timestamp_ms: int | None = None,
    group: str | None = None,
) -> Coroutine[Any, Any, None] | None:
    """Run a Kafka handler and its deserializers on one record, in a transaction.

    It joins the transaction of `rolled_back`, or of `rolled_back_blocking` if the handler is
    synchronous. The handler's exception propagates, without further attempts, `on_failure` or a
    dead letter. No position is stored. In mode `outbox`, the test needs no broker.

    Args:
        coordinator: The application's coordinator.
        handler: A function that is decorated with `Kafka.consumer`.
        value: The record's value, before deserialization.
        json: An object to encode in place of `value`, as in `Kafka.send`.
        key: Its key, before deserialization.
        headers: Its headers, as a mapping or (name, value) pairs.
        topic: Its topic. Defaults to the handler's first.
        partition: Its partition.
        offset: Its offset.
        timestamp_ms: Its time in milliseconds since the epoch. Defaults to the current time.
        group: Selects the declaration, if the handler has several.

    Returns:
        A coroutine to await, or None after a synchronous handler has run in the calling thread.

    Raises:
        ConfigurationError: No declaration of the handler matches, or several do.
        TransactionError: The value, the key or a header cannot be encoded.
    """
    from syncpoint.participants.kafka.json_values import encode_json

    consumer = _find_declared(coordinator, handler, topic, group).consumer
    place = topic or consumer._topics[0], partition, offset
    data = value if json is ... else encode_json(json, value)
    record = _build_record(place, data, key, timestamp_ms, headers)
    runner = consumer._handlers

    async def dispatch(_: object) -> None:
        await runner.dispatch(handler, record)

    async def transact() -> None:
        await runner.transact(dispatch)

    if not runner.blocking:
        return transact()
    runner.transact_blocking(dispatch)
    return None


def _find_declared(
    coordinator: Coordinator, handler: Callable[[Any], object], topic: str | None, group: str | None
) -> DeclaredConsumer:
    from syncpoint.participants.kafka.consumer.declared import list_declared

    name = get_function_name(handler)
    declared = [each for each in list_declared(coordinator) if each.handler == handler]
    if not declared:
        raise ConfigurationError(
            f"{name} is not declared on a participant of this coordinator: make "
            "@events.consumer(...) its outermost decorator"
        )
    matches = [
        each
        for each in declared
        if group in (None, each.group) and topic in (None, *each.consumer._topics)
    ]
    if len(matches) != 1:
        choices = "; ".join(
            f"{', '.join(each.consumer._topics)} in group {each.group}" for each in declared
        )
        raise ConfigurationError(
            f"topic={topic!r} and group={group!r} match {len(matches)} declarations of {name}: "
            f"choose one of {choices}"
        )
    return matches[0]


def _build_record(
    place: tuple[str, int, int], value: object, key: object, timestamp_ms: object, headers: object
) -> ConsumerRecord:
    from aiokafka.structs import ConsumerRecord

    from syncpoint.participants.kafka.producer.records import validate_record

    sent = validate_record(value, key, timestamp_ms, headers, max_size=sys.maxsize)
    return ConsumerRecord(
        *place,
        timestamp=int(time.time() * 1000) if sent.timestamp_ms is None else sent.timestamp_ms,
        timestamp_type=0,  # CreateTime
        key=sent.key,
        value=sent.value,
        checksum=None,
        serialized_key_size=-1 if sent.key is None else len(sent.key),
        serialized_value_size=-1 if sent.value is None else len(sent.value),
        headers=tuple(sent.headers),
    )
