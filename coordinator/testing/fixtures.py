"""The pytest fixtures that `syncpoint.testing.fixtures` exports."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Protocol

import pytest

from .. import testing
from ..config import Settings
from ..coordinator import Coordinator
from ..participant import Participant
from ..runtime.loop_thread import LoopThread


class MakeCoordinator(Protocol):
    """The type of the fixture `syncpoint_coordinator`."""

    def __call__(self, *participants: Participant, settings: Settings = ...) -> Coordinator:
        """See `syncpoint.testing.coordinator`."""


@pytest.fixture
def syncpoint_coordinator() -> Iterator[MakeCoordinator]:
    """Provide a factory for in-memory coordinators, and run `assert_atomic` on each at teardown.

    Open a coordinator with `async with`, or use its `blocking` API, which the fixture closes.

    Yields:
        A function with the arguments of `syncpoint.testing.coordinator`.

    Raises:
        AssertionError: At teardown, if a coordinator was left open or `assert_atomic` fails.
    """
    coordinators: list[Coordinator] = []

    def make(*participants: Participant, settings: Settings = testing.QUICK) -> Coordinator:
        coordinators.append(testing.coordinator(*participants, settings=settings))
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
