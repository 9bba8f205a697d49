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

from .import_hook import get_imported

SYNCPOINT_PACKAGES = frozenset(("syncpoint",))
_STDLIB_PATH = PurePath(sysconfig.get_path("stdlib"))
_SITE_DIRECTORIES = {"site-packages", "dist-packages"}


def iter_frames() -> Iterator[FrameType]:
    """Yield the caller's frame and its callers across greenlets, innermost first."""
    frame: FrameType | None = sys._getframe(1)
    greenlets = get_imported("greenlet")
    greenlet = greenlets.getcurrent() if greenlets is not None else None
    while frame is not None:
        yield frame
        frame = frame.f_back
        if frame is None and greenlet is not None and greenlet.parent is not None:
            greenlet = greenlet.parent
            frame = greenlet.gr_frame


def get_package(frame: FrameType) -> str:
    """Return the top-level package or module of the frame's code."""
    return str(frame.f_globals.get("__name__", "")).partition(".")[0]


def is_in_log_handler() -> bool:
    """Return whether `logging` has called the running code."""
    return any(get_package(frame) == "logging" for frame in iter_frames())


def is_syncpoint_frame(frame: FrameType) -> bool:
    return get_package(frame) in SYNCPOINT_PACKAGES


def is_user_frame(frame: FrameType) -> bool:
    """Return whether the frame is not in Syncpoint, the stdlib or an installed package."""
    file = PurePath(frame.f_code.co_filename)
    if is_syncpoint_frame(frame) or not file.is_absolute():  # <frozen importlib>, for instance
        return False
    return not (is_in_site_directory(file) or is_standard_library(file))


def is_in_site_directory(file: PurePath) -> bool:
    return not _SITE_DIRECTORIES.isdisjoint(file.parts)


def is_standard_library(file: PurePath) -> bool:
    return _STDLIB_PATH in file.parents and not is_in_site_directory(file)


def describe_frame(frame: FrameType, line: int | None = None) -> str:
    """Format a frame for use in a sentence, as `function() at file:line`."""
    return f"{frame.f_code.co_name}() at {frame.f_code.co_filename}:{line or frame.f_lineno}"


def format_frame(frame: FrameType) -> str:
    """Format a frame as `file:line function`."""
    return f"{frame.f_code.co_filename}:{frame.f_lineno} {frame.f_code.co_name}"


def find_call_site(packages: Collection[str]) -> str:
    """Return the location of the innermost frame outside Syncpoint and `packages`."""
    for frame in iter_frames():
        if get_package(frame) not in SYNCPOINT_PACKAGES and get_package(frame) not in packages:
            return format_frame(frame)
    return "an unknown location"
