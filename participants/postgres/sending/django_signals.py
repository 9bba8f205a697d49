"""Find the database of the row for which Django is calling a receiver. Imported on demand."""

from __future__ import annotations

import sys
from types import FrameType

from django.db.backends.base.base import BaseDatabaseWrapper
from django.db.models.signals import ModelSignal

_SENDING = ModelSignal.send.__code__
_COMMITTED = (
    BaseDatabaseWrapper.on_commit.__code__,
    BaseDatabaseWrapper.run_and_clear_commit_hooks.__code__,
)


def find_signal_alias() -> str | None:
    """Return `using` of the innermost model signal, or None in an `on_commit` callback.

    A receiver of our own could not tell when the application's receivers begin and end.
    """
    frame: FrameType | None = sys._getframe(1)
    while frame is not None:
        code = frame.f_code
        if code is _SENDING and isinstance(frame.f_locals["self"], ModelSignal):
            alias: str | None = frame.f_locals["named"].get("using")
            return alias
        if code is _COMMITTED[0] or code is _COMMITTED[1]:
            return None
        frame = frame.f_back
    return None
