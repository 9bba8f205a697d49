"""Check in a test that the current code can continue the sagas that are running."""

from __future__ import annotations

import asyncio
from os import PathLike
from pathlib import Path

from syncpoint.saga.replay_check import ReplayReport

from ..coordinator import Coordinator
from ..sanitize import escape_text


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
    from ..cli.commands.saga_replay import check

    return await check(coordinator, None if journals is None else Path(journals))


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
