"""Messages of commands on stderr, as plain lines or as JSON log records."""

from __future__ import annotations

import logging
import sys
from collections.abc import Iterator
from contextlib import contextmanager

from syncpoint.coordinator.runtime.logs import Format, log_event
from syncpoint.coordinator.texts import visible

logger = logging.getLogger("syncpoint.commands")

_form: Format = "text"


def speak(log_format: Format) -> None:
    """Set the format of `notify`, to match the format of the logs."""
    global _form
    _form = log_format


def tell(text: str, level: int = logging.ERROR) -> None:
    """Print a one-line message on stderr. `level` is used only in the JSON format."""
    if _form == "json":
        log_event(logger, level, "told", "%s", text)
    else:
        print(f"syncpoint: {visible(text)}", file=sys.stderr, flush=True)


@contextmanager
def said_once() -> Iterator[None]:
    """Suppress repeated warnings; a coordinator's own deduplication resets when it is reopened."""
    logged: set[str] = set()

    def is_new(record: logging.LogRecord) -> bool:
        text = record.getMessage()
        if record.levelno < logging.WARNING or text not in logged:
            logged.add(text)
            return True
        return False

    loggers = logging.getLogger("syncpoint.recovery"), logging.getLogger("syncpoint.log")
    for filtered_logger in loggers:
        filtered_logger.addFilter(is_new)
    try:
        yield
    finally:
        for filtered_logger in loggers:
            filtered_logger.removeFilter(is_new)
