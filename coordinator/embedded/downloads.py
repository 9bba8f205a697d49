"""Retry of downloads after brief network failures."""

from __future__ import annotations

from collections.abc import Callable
from time import sleep
from typing import TypeVar

from ..errors import one_line
from ..runtime.files import print_progress

RETRY_DELAYS = (1.0, 2.0, 4.0)
"""Seconds to wait before each retry."""

_T = TypeVar("_T")


def retry_download(download: Callable[[], _T]) -> _T:
    """Call `download`, retrying after each of `RETRY_DELAYS`. The last error propagates.

    An `ImportError` is raised immediately, because waiting does not install a missing package.
    """
    for delay in RETRY_DELAYS:
        try:
            return download()
        except ImportError:
            raise
        except Exception as error:
            print_progress(
                f"a download failed and is tried again in {delay:g} s: {one_line(error)}"
            )
            sleep(delay)
    return download()
