"""Helpers for testing the code of sagas without running their real steps.

`mock_step` and `mock_compensation` replace the code of a step, and keep its options. `check_replay`
and `assert_replays` check that the current code can continue the sagas that are running.
"""

from __future__ import annotations

import asyncio
import functools
import inspect
from collections.abc import Callable, Iterator
from contextlib import contextmanager, nullcontext
from os import PathLike
from pathlib import Path
from typing import Any

from syncpoint.saga.definition.remote import RemoteDefinition, RemoteSaga
from syncpoint.saga.definition.saga import SagaFunction
from syncpoint.saga.definition.step import StepFunction
from syncpoint.saga.replay_check import ReplayReport, check_unfinished
from syncpoint.saga.serialization.signature import UserFunction, get_definition
from syncpoint.saga.worker.child_sagas.child_calls import ChildCall
from syncpoint.saga.worker.starter import SagaStarter
from syncpoint.saga.worker.steps.step_context import current_coordinator, current_step

from ..coordinator import Coordinator
from ..errors import ConfigurationError
from ..sanitize import escape_text


@contextmanager
def mock_step(
    step: Callable[..., Any], replacement: Callable[..., Any] | None = None, **mock_options: Any
) -> Iterator[Any]:
    """Replace the code of a step, or another service's saga, within a `with` block.

    The step keeps its name, options, compensation and annotations, wherever it was imported. Any
    exception from the replacement of a remote saga ends that saga as compensated.

    Args:
        step: A function decorated with `@sagas.step` or `@sagas.remote`.
        replacement: A function, coroutine function, `Mock` or `AsyncMock`. It gets the step's
            arguments, without `self`, and runs where the step would: on the event loop or in a
            thread. Default: a new `AsyncMock`, or a `Mock` for a synchronous step.
        **mock_options: Arguments for the new mock, such as `return_value` or `side_effect`.

    Yields:
        The replacement.

    Raises:
        ConfigurationError: `step` is not a step, or the replacement is invalid.
    """
    with (
        _substitute(step) if isinstance(step, RemoteSaga) else nullcontext(step) as target,
        _replace(_require_step(target, "mock_step"), replacement, mock_options) as mock,
    ):
        yield mock


@contextmanager
def mock_compensation(
    step: Callable[..., Any], replacement: Callable[..., Any] | None = None, **mock_options: Any
) -> Iterator[Any]:
    """Replace the code of a step's compensation within a `with` block; see `mock_step`.

    Args:
        step: The step or remote saga, not its compensation.
        replacement: Gets the step's result or `Unknown`, followed by the step's arguments.
        **mock_options: Arguments for the new mock, if there is no replacement.

    Yields:
        The replacement.

    Raises:
        ConfigurationError: `step` is not a step with a compensation, or the replacement is invalid.
    """
    checked = get_definition(_require_step(step, "mock_compensation"))
    if checked.compensator is None:
        raise ConfigurationError(
            f"mock_compensation(): {checked.display_name} has no compensation to replace"
        )
    with _replace(checked.compensator, replacement, mock_options) as mock:
        yield mock


def _require_step(step: object, caller: str) -> StepFunction[..., Any, Any]:
    if isinstance(step, RemoteSaga):
        return get_definition(step).child_call
    if not isinstance(step, StepFunction):
        raise ConfigurationError(
            f"{caller}(): {step!r:.80} is not a step: give the function decorated with "
            "@sagas.step. To replace a compensation, give its step to mock_compensation()"
        )
    return step


@contextmanager
def _substitute(declared: RemoteSaga) -> Iterator[StepFunction[..., Any, Any]]:
    """Run a local saga instead of a remote one, and yield its only step, for the caller to replace.

    Calls, handles, transactions and cancellation then work as they do with the other service.
    """
    remote = get_definition(declared)
    assert isinstance(remote, RemoteDefinition)
    starter = remote.starter
    assert isinstance(starter, SagaStarter)
    registry = starter.runtime.registry
    name = remote.full_name
    if remote.substitute is not None:  # an enclosing block has defined it
        yield registry.steps[name]
        return

    async def call_async(*args: Any, **kwargs: Any) -> Any:
        return await step(*args, **kwargs)

    def call_sync(*args: Any, **kwargs: Any) -> Any:
        return step(*args, **kwargs)

    function: Any = call_async if remote.is_async else call_sync
    function.__signature__ = remote.signature
    function.__annotations__ = remote.resolve_hints()
    options = {
        "harmless": True,
        "attempts": 1,
        "exhausted": "compensate",  # the caller would wait forever for a parked substitute
        "errors": remote.error_codec.classes,
    }
    step = registry.define_step(function, name, options)
    saga: SagaFunction[..., Any, Any] = SagaFunction(
        function, registry.instances, starter, name, undeclared_errors=registry.undeclared_errors
    )
    substitute = get_definition(saga)
    registry.add_saga(saga, ChildCall(substitute, function, starter))
    remote.substitute = substitute
    try:
        yield step
    finally:
        remote.substitute = None
        del registry.functions[name], registry.steps[name]
        del registry.steps[substitute.child_call.name]


@contextmanager
def _replace(
    owner: StepFunction[..., Any, Any] | UserFunction,
    replacement: Callable[..., Any] | None,
    mock_options: dict[str, Any],
) -> Iterator[Any]:
    target = get_definition(owner) if isinstance(owner, StepFunction) else owner
    if replacement is None:
        replacement = _create_mock(target, mock_options)
    elif mock_options:
        raise ConfigurationError(
            f"{target.display_name} got both a replacement and {', '.join(mock_options)}: give "
            "only one of them"
        )
    elif not callable(replacement):
        raise ConfigurationError(
            f"the replacement of {target.display_name} is {replacement!r:.80}: give a function or "
            "a mock, or write return_value=..."
        )
    original = owner.function
    owner.function = functools.wraps(original)(_adapt(target, replacement))
    try:
        yield replacement
    finally:
        owner.function = original


def _create_mock(target: UserFunction, options: dict[str, Any]) -> Callable[..., Any]:
    from unittest.mock import AsyncMock, Mock

    def spec() -> None:
        """Carry the signature, so that assertions match positional and keyword arguments alike."""

    spec.__signature__ = target.signature  # type: ignore[attr-defined]
    mock_class = AsyncMock if target.is_async else Mock
    mock: Callable[..., Any] = mock_class(**{"spec": spec, "name": target.name, **options})
    return mock


def _adapt(target: UserFunction, replacement: Callable[..., Any]) -> Callable[..., Any]:
    """Wrap the replacement in a function of the target's kind, synchronous or asynchronous."""
    first = 1 if target.is_method else 0

    async def call_async(*args: Any, **kwargs: Any) -> Any:
        return _complete(target, await _resolve(replacement(*args[first:], **kwargs)))

    def call_sync(*args: Any, **kwargs: Any) -> Any:
        result = replacement(*args[first:], **kwargs)
        if inspect.isawaitable(result):
            result = current_coordinator().blocking.run(_resolve(result))
        return _complete(target, result)

    return call_async if target.is_async else call_sync


async def _resolve(result: Any) -> Any:
    while inspect.isawaitable(result):
        result = await result
    return result


def _complete(target: UserFunction, result: Any) -> Any:
    """Return the result to record, and simulate a barrier that the replacement did not open."""
    from unittest.mock import NonCallableMock

    if isinstance(result, NonCallableMock) and target.resolve_hints()["return"] is type(None):
        result = None  # the default result of a mock is another mock
    context = current_step()
    if context is not None and context.open_barrier is not None and not context.has_entered_barrier:
        codec = context.result
        context.finish_barrier(None if codec is None else codec.encode(result))
    return result


async def check_replay(
    coordinator: Coordinator, journals: str | PathLike[str] | None = None
) -> ReplayReport:
    """Replay unfinished sagas against the saga functions defined on a coordinator.

    No step runs, nothing is written, and no participant is contacted. Leave the coordinator closed:
    an open one is a worker, and continues the sagas of its log.

    Args:
        coordinator: The coordinator whose sagas are checked.
        journals: A file from `syncpoint sagas export`. By default the coordinator's log is read.

    Returns:
        The report. Its `problems` are the sagas that the code could not continue as recorded.

    Raises:
        ConfigurationError: No saga is defined, or the file or the log is missing or invalid.
        LogUnavailable: The log cannot be read.
    """
    return await check_unfinished(coordinator, None if journals is None else Path(journals))


async def assert_replays(
    coordinator: Coordinator, journals: str | PathLike[str] | None = None
) -> ReplayReport:
    """Assert that the current code can continue all unfinished sagas; see `check_replay`.

    Args:
        coordinator: The coordinator whose sagas are checked.
        journals: A file from `syncpoint sagas export`. By default the coordinator's log is read.

    Returns:
        The report, which has no problems.

    Raises:
        AssertionError: The code could not continue some sagas. The message lists them.
    """
    report = await check_replay(coordinator, journals)
    if report.problems:
        lines = "\n- ".join(escape_text(str(problem)) for problem in report.problems)
        raise AssertionError(f"this code cannot continue these sagas as recorded:\n- {lines}")
    return report


def assert_replays_blocking(
    coordinator: Coordinator, journals: str | PathLike[str] | None = None
) -> ReplayReport:
    """Run `assert_replays` in a thread that has no event loop.

    Args:
        coordinator: The coordinator whose sagas are checked.
        journals: A file from `syncpoint sagas export`. By default the coordinator's log is read.

    Returns:
        The report, which has no problems.

    Raises:
        AssertionError: The code could not continue some sagas. The message lists them.
    """
    return asyncio.run(assert_replays(coordinator, journals))
