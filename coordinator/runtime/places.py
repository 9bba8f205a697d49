"""Find the location in user code that caused a library call.

An async driver below a synchronous library, as in SQLAlchemy, runs in its own greenlet. Its callers
are then in the parent greenlet.
"""

from __future__ import annotations

import sys
import sysconfig
from collections.abc import Collection, Iterator
from pathlib import PurePath
from types import FrameType

OURS = frozenset(("syncpoint",))
_STANDARD = PurePath(sysconfig.get_path("stdlib"))
_INSTALLED = {"site-packages", "dist-packages"}


def frames() -> Iterator[FrameType]:
    """Yield the caller's frame and its callers across greenlets, innermost first."""
    frame: FrameType | None = sys._getframe(1)
    greenlets = sys.modules.get("greenlet")
    greenlet = greenlets.getcurrent() if greenlets is not None else None
    while frame is not None:
        yield frame
        frame = frame.f_back
        if frame is None and greenlet is not None and greenlet.parent is not None:
            greenlet = greenlet.parent
            frame = greenlet.gr_frame


def package_of(frame: FrameType) -> str:
    """Return the top-level package or module of the frame's code."""
    return str(frame.f_globals.get("__name__", "")).partition(".")[0]


def is_ours(frame: FrameType) -> bool:
    return package_of(frame) in OURS


def is_of_a_user(frame: FrameType) -> bool:
    """Return whether the frame is not in Syncpoint, the stdlib or an installed package."""
    file = PurePath(frame.f_code.co_filename)
    if is_ours(frame) or not file.is_absolute():  # <frozen importlib>, for instance
        return False
    return _INSTALLED.isdisjoint(file.parts) and _STANDARD not in file.parents


def named(frame: FrameType, line: int | None = None) -> str:
    """Format a frame for use in a sentence, as `function() at file:line`."""
    return f"{frame.f_code.co_name}() at {frame.f_code.co_filename}:{line or frame.f_lineno}"


def shown(frame: FrameType) -> str:
    """Format a frame as `file:line function`."""
    return f"{frame.f_code.co_filename}:{frame.f_lineno} {frame.f_code.co_name}"


def place_outside(packages: Collection[str]) -> str:
    """Return the location of the innermost frame outside Syncpoint and `packages`."""
    for frame in frames():
        if package_of(frame) not in OURS and package_of(frame) not in packages:
            return shown(frame)
    return "an unknown location"
