"""Failpoints for crash tests: named points between side effects, inactive in production.

A test or the demo installs a handler in its own process. The handler is called with the name of
each point that is reached, and may kill the process, pause it, or raise.
"""

from __future__ import annotations

from collections.abc import Callable

handler: Callable[[str], None] | None = None
"""The installed handler, or None. Hot paths check it before they call `reach`."""
owner: object = None
"""The driver or engine that reached the point, for use while the handler runs."""


def install(each: Callable[[str], None] | None) -> None:
    """Install a handler for all failpoints of this process.

    Args:
        each: Called with the name of every point that is reached. None removes the handler.
    """
    global handler
    handler = each


def reach(point: str, whose: object) -> None:
    """Call the installed handler, if any.

    Args:
        point: The name of the point: `<effect>:before` or `<effect>:after`.
        whose: The driver or engine that reached it. The handler can read it from `owner`.
    """
    global owner
    if handler is not None:
        owner = whose
        handler(point)
