"""Log records about one saga, which all name its id and its run."""

from __future__ import annotations

import logging
from typing import Any

from syncpoint.coordinator.runtime.log_setup import log_event

logger = logging.getLogger("syncpoint.sagas")


def log_saga(level: int, what: str, saga: str, run: str, message: str, **fields: Any) -> None:
    """Log the event `what`. The fields, except `exc_info`, fill in the message, in order."""
    arguments = (saga, run, *(value for name, value in fields.items() if name != "exc_info"))
    message = f"saga %s (run %s): {message}"
    log_event(logger, level, what, message, *arguments, saga=saga, run=run, **fields)
