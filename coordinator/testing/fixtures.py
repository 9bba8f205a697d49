"""The pytest fixtures that `syncpoint.testing.fixtures` exports."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from contextlib import ExitStack
from typing import Any, Protocol

import pytest

from .. import testing
from ..config import Settings
from ..coordinator import Coordinator
from ..errors import ConfigurationError
from ..participant import Participant
from ..runtime.loop_thread import LoopThread
from .retries import lenient_retry_limit

_test_options: dict[str, Any] = {}
"""The options that markers give the running test."""


class MakeCoordinator(Protocol):
    """The type of the fixture `syncpoint_coordinator`."""

    def __call__(self, *participants: Participant, settings: Settings = ...) -> Coordinator:
        """See `syncpoint.testing.coordinator`."""


def pytest_configure(config: pytest.Config) -> None:
    """Register the marker `syncpoint`.

    Args:
        config: The configuration of pytest.
    """
    config.addinivalue_line(
        "markers",
        "syncpoint(max_attempts, in_memory, offline): options of syncpoint.testing.clean_log",
    )


def _read_options(request: pytest.FixtureRequest) -> dict[str, Any]:
    """Merge the test's `syncpoint` markers. The closest marker wins."""
    options: dict[str, Any] = {}
    for marker in reversed(list(request.node.iter_markers("syncpoint"))):
        if marker.args or not marker.kwargs.keys() <= {"max_attempts", "in_memory", "offline"}:
            given = ", ".join([*map(repr, marker.args), *marker.kwargs])
            raise ConfigurationError(
                f"pytest.mark.syncpoint got {given}: give max_attempts=..., in_memory=... or "
                "offline=..."
            )
        options.update(marker.kwargs)
    return options


@pytest.fixture
def syncpoint_app() -> Coordinator | Sequence[Coordinator]:
    """Name the application's coordinators. Override it to give each test a clean log.

    Between tests they use their configured log, so give a fixture that opens them, such as `with
    TestClient(app)`, the function scope. Return `[]` in a module whose tests need the configured
    log, such as `assert_replays` without a file.

    Returns:
        A coordinator or a list of them. By default the list is empty.
    """
    return ()


@pytest.fixture(autouse=True)
def syncpoint_clean_log(
    request: pytest.FixtureRequest, syncpoint_app: Coordinator | Sequence[Coordinator]
) -> Iterator[None]:
    """Run each test in `clean_log`, for the coordinators that `syncpoint_app` returns.

    Args:
        request: The test, whose marker `syncpoint` has the options.
        syncpoint_app: The application's coordinators.

    Yields:
        None.
    """
    coordinators = syncpoint_app if isinstance(syncpoint_app, Sequence) else [syncpoint_app]
    with ExitStack() as stack:
        _test_options.update(_read_options(request))
        stack.callback(_test_options.clear)
        if coordinators:
            stack.enter_context(testing.clean_log(*coordinators, **_test_options))
        yield


@pytest.fixture
def syncpoint_coordinator() -> Iterator[MakeCoordinator]:
    """Provide a factory for in-memory coordinators, and run `assert_atomic` on each at teardown.

    Open a coordinator with `async with`, or use its `blocking` API, which the fixture closes. A
    step that fails without end raises `RetryLimitExceeded` after 150 failures and five seconds of
    real time, unless a marker sets `max_attempts`. The backoff is real for the first two seconds.
    Parked sagas, and retries during `clock.advance` while no caller waits, do not fail the test.

    Yields:
        A function with the arguments of `syncpoint.testing.coordinator`.

    Raises:
        AssertionError: At teardown, if a coordinator was left open or `assert_atomic` fails.
    """
    coordinators: list[Coordinator] = []
    limits = ExitStack()

    def make(*participants: Participant, settings: Settings = testing.FAST_SETTINGS) -> Coordinator:
        coordinators.append(testing.coordinator(*participants, settings=settings))
        limits.enter_context(
            testing.retry_limit(coordinators[-1], max_attempts=_test_options["max_attempts"])
            if "max_attempts" in _test_options
            else lenient_retry_limit(coordinators[-1])
        )
        return coordinators[-1]

    yield make
    loop_thread = LoopThread("syncpoint-testing")
    try:
        for coordinator in coordinators:
            coordinator.blocking.close()
            if not coordinator.is_closed:
                raise AssertionError(f"{coordinator!r} was left open: use `async with coordinator`")
            loop_thread.run(testing.assert_atomic(coordinator))
    finally:
        loop_thread.stop()
        limits.close()
