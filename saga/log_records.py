"""Log records about one saga, which all name its id and its run."""

from __future__ import annotations

import logging
from typing import Any

from syncpoint.coordinator.runtime.log_setup import emit

logger = logging.getLogger("syncpoint.sagas")


def log_saga(level: int, what: str, saga: str, run: str, message: str, **fields: Any) -> None:
    """Call `emit` with the fields `saga` and `run`, which also begin the message."""
    emit(logger, level, what, "saga {saga} (run {run}): " + message, saga=saga, run=run, **fields)
