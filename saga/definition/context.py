"""The API for code inside a saga function: time, randomness, events, progress and versions.

The results are the same at every replay. Each function raises `TransactionError` outside a saga
function.
"""

from __future__ import annotations

import asyncio
from datetime import UTC, datetime
from typing import Any
from uuid import UUID

import msgspec

from syncpoint.coordinator.errors import ConfigurationError, TransactionError
from syncpoint.coordinator.runtime import asyncio_compat
from syncpoint.coordinator.values.plain import write_model

from ..replay.runner import FunctionRunner
from ..serialization.event_values import EventType, check_event_name
from ..serialization.values import SagaValueTooLarge
from .options import MAX_SAGA_SECONDS, is_duration

MAX_PROGRESS_BYTES = 4096


def now() -> datetime:
    """Get the saga's current time, which is the same at every replay.

    Returns:
        The UTC time of the last response that the saga function received.

    Raises:
        TransactionError: The caller is not a saga function.
    """
    return datetime.fromtimestamp(_current_runner("now").time(), UTC)


def random() -> float:
    """Generate a random number that is the same at every replay.

    Returns:
        A number in the range [0, 1).

    Raises:
        TransactionError: The caller is not a saga function.
    """
    return _current_runner("random").random.random()


def uuid() -> UUID:
    """Generate a random UUID that is the same at every replay.

    Returns:
        A version 4 UUID.

    Raises:
        TransactionError: The caller is not a saga function.
    """
    return UUID(int=_current_runner("uuid").random.getrandbits(128), version=4)


def sleep(seconds: float) -> None:
    """Sleep durably in a synchronous saga function. Async ones use `asyncio.sleep`.

    Args:
        seconds: The duration. The timer survives a crash.

    Raises:
        TransactionError: The caller is not a synchronous saga function.
    """
    runner = _current_runner("sleep")
    if runner.thread is None:
        raise TransactionError("this saga function is a coroutine function: await asyncio.sleep()")
    runner.thread.wait(asyncio.sleep(seconds))


def event(name: str, kind: Any = Any, *, timeout: float | None = None) -> Any:
    """Wait for an external event; see `Sagas.event`."""
    runner = _current_runner("event")
    waiting = runner.issued_calls.track_as(f"event {name}", _event(runner, name, kind, timeout))
    return waiting if runner.thread is None else runner.thread.wait(waiting)


async def _event(runner: FunctionRunner, name: str, kind: Any, timeout: float | None) -> Any:
    check_event_name(name)
    if timeout is not None and not is_duration(timeout, MAX_SAGA_SECONDS):
        raise ConfigurationError(f"event {name}: timeout is {timeout!r}: give seconds above 0")
    expected = EventType(kind, name)
    try:
        async with asyncio.timeout(timeout):
            return await runner.event(name, expected)
    except TimeoutError as error:
        raise TimeoutError(f"event {name} did not come within {timeout:.10g} s") from error


def is_async_saga() -> bool:
    """Return whether the running saga function is a coroutine function."""
    return _current_runner("event").thread is None


def progress(value: object) -> None:
    """Publish the saga's progress for `Handle.progress`, `syncpoint sagas` and the dashboard.

    Calls may be added or changed while sagas run.

    Args:
        value: A few words or a small JSON-serializable value. The latest is shown until the saga
            ends.

    Raises:
        TransactionError: The value is not serializable, or the caller is not a saga function. A
            value that is too large also parks the saga.
    """
    runner = _current_runner("progress")
    try:
        data = msgspec.json.encode(value, enc_hook=write_model)
    except (TypeError, ValueError, RecursionError) as error:
        raise TransactionError(f"sagas.progress(): {error}") from error
    if len(data) > MAX_PROGRESS_BYTES:
        oversized = SagaValueTooLarge(
            f"sagas.progress() got {len(data)} bytes, and takes {MAX_PROGRESS_BYTES}: give a few "
            "words, or a small value"
        )
        runner.reject_oversized(oversized)
    else:
        runner.report_progress(data)


async def version(name: str, newest: int = 1) -> int:
    """Choose the code version to follow at a point where the saga function was changed.

    Within one saga the result for a name never changes, even if `newest` is raised later. A
    synchronous saga function uses `sagas.blocking.version`.

    Args:
        name: Identifies the change.
        newest: The current version, from 1.

    Returns:
        0 if the saga had passed this point before the call was added, otherwise `newest`.

    Raises:
        ConfigurationError: An argument is invalid.
        TransactionError: The caller is not a saga function.
    """
    runner = _current_runner("version")
    if not isinstance(name, str) or type(newest) is not int or newest < 1:
        raise ConfigurationError(
            f"sagas.version({name!r}, {newest!r}): give a name, and a whole number from 1 on"
        )
    return await runner.version(name, newest)


def wait_for_version(name: str, newest: int) -> int:
    """Like `version`, in a synchronous saga function."""
    runner = _current_runner("version")
    if runner.thread is None:
        raise TransactionError(
            f"this saga function is a coroutine function: await sagas.version({name!r})"
        )
    return runner.thread.wait(version(name, newest))


def _current_runner(method: str) -> FunctionRunner:
    runner = asyncio_compat.running_loop()
    if not isinstance(runner, FunctionRunner):
        raise TransactionError(
            f"sagas.{method}() is only available in a saga function, and none is running here: "
            "steps and other code use the standard library"
        )
    return runner
