"""Validate and record the uses of `Kafka.consumer`. No I/O.

A participant does not know its coordinator, so `consumer.declared` creates the consumers later.
"""

from __future__ import annotations

import dataclasses
import inspect
from annotationlib import Format
from collections.abc import Callable, Sequence
from typing import Any, Protocol

from aiokafka.structs import ConsumerRecord

from syncpoint.coordinator.errors import ConfigurationError
from syncpoint.coordinator.transaction.decorator import get_function_name, is_coroutine_function

from ..config import KafkaConnectionConfig, KafkaMode
from .options import (
    build_client_options,
    reject_async_deserializers,
    take_deserializers,
    validate_attempts,
    validate_backoff,
    validate_blocking,
    validate_count,
    validate_group,
)


class ConsumedRecord[ValueT](Protocol):
    """The annotation of a handler's argument: `ConsumedRecord[Order]` for `value_type=Order`.

    The object is aiokafka's `ConsumerRecord`, whose own annotations mypy does not read.

    Attributes:
        topic: The topic name.
        partition: The partition.
        offset: The position in the partition.
        timestamp: Milliseconds since the epoch.
        key: Bytes or None, or the result of `key_deserializer`.
        headers: (name, value) pairs.
    """

    topic: str
    partition: int
    offset: int
    timestamp: int
    key: Any
    headers: Sequence[tuple[str, bytes]]

    @property
    def value(self) -> ValueT:
        """The validated value."""


@dataclasses.dataclass(frozen=True)
class ConsumerDeclaration:
    """A group's handler, with the topics and keyword arguments of its `Consumer`."""

    handler: Callable[[ConsumerRecord], object]
    topics: list[str]
    arguments: dict[str, Any]


def create_decorator[HandlerT: Callable[[Any], object]](
    declared: dict[str, ConsumerDeclaration],
    topics: list[str],
    group: str,
    arguments: dict[str, Any],
    client_options: dict[str, Any],
) -> Callable[[HandlerT], HandlerT]:
    """Return a decorator that adds its function to `declared`, under the name of its group."""

    def declare(handler: HandlerT) -> HandlerT:
        _validate_handler(handler)
        if earlier := declared.get(group):
            raise ConfigurationError(
                f"group {group!r} already has the handler {get_function_name(earlier.handler)}: "
                f"give {get_function_name(handler)} another group, or one handler all the topics"
            )
        keywords = arguments | client_options | {"blocking": _infer_blocking(handler, arguments)}
        if keywords["blocking"]:
            reject_async_deserializers(client_options)
        declared[group] = ConsumerDeclaration(handler, topics, keywords)
        return handler

    return declare


def validate_arguments(
    mode: KafkaMode,
    config: KafkaConnectionConfig,
    group: str,
    arguments: dict[str, Any],
    client_options: dict[str, Any],
) -> None:
    """Check the arguments of `Kafka.consumer` that do not depend on the handler."""
    validate_group(group, arguments["start"], arguments["reset"])
    validate_count("concurrency", arguments["concurrency"])
    batch_size = validate_count("records_per_transaction", arguments["records_per_transaction"])
    own_arguments = "topics", "group", *arguments
    options = build_client_options(config, group, batch_size, client_options, own_arguments)
    take_deserializers(options, arguments["on_deserialization_error"], arguments["value_type"])
    validate_attempts(arguments["attempts"], arguments["on_failure"], mode)
    validate_backoff(arguments["backoff"], arguments["attempts"])
    timeout = arguments["timeout"]
    if timeout is not None and not (isinstance(timeout, int | float) and timeout > 0):
        raise ConfigurationError(f"timeout is {timeout!r}: give seconds above 0")


def _validate_handler(handler: object) -> None:
    if not callable(handler):
        raise ConfigurationError(f"a record handler must be a function, not {handler!r}")
    name = get_function_name(handler)
    if inspect.isgeneratorfunction(handler) or inspect.isasyncgenfunction(handler):
        raise ConfigurationError(f"the record handler {name} is a generator: remove its `yield`")
    try:
        # A wrapper may supply further arguments to the function that it wraps.
        signature = inspect.signature(
            handler, follow_wrapped=False, annotation_format=Format.FORWARDREF
        )
        signature.bind(None)
    except ValueError:  # some built-in functions have no signature
        return
    except TypeError as error:  # or every record would become a dead letter
        raise ConfigurationError(
            f"the record handler {name} must take the record as its only argument: {error}"
        ) from None


def _infer_blocking(handler: Callable[..., object], arguments: dict[str, Any]) -> bool:
    """Return True if the handler is synchronous. Raises unless its error handlers match it."""
    callbacks = {name: arguments[name] for name in ("on_failure", "on_deserialization_error")}
    if arguments["blocking"] is not None:
        return validate_blocking(arguments["blocking"], handler, *callbacks.values())
    is_async = is_coroutine_function(handler)
    for name, callback in callbacks.items():
        if callback is not None and is_coroutine_function(callback) != is_async:
            raise ConfigurationError(
                f"{name} must be of the same kind as the handler {get_function_name(handler)}: "
                f"write {get_function_name(callback)} with `{'async def' if is_async else 'def'}`"
            )
    return not is_async
