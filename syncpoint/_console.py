"""What a command returns: results on stdout, progress and errors on stderr, and its exit code.

A terminal gets colors and progress bars; a file or CI log gets plain lines.

Every string is treated as one line of untrusted text and is escaped. Print a `Group` of strings for
several lines, and a `Text` for colors.
"""

from __future__ import annotations

import json
import logging
import sys
from collections.abc import AsyncIterator, Iterator
from contextlib import contextmanager
from enum import IntEnum
from typing import Any

from rich.console import Console
from rich.progress import BarColumn, MofNCompleteColumn, Progress, TextColumn, TimeElapsedColumn
from rich.text import Text

from syncpoint.coordinator.passwords import mask_passwords
from syncpoint.coordinator.runtime.log_setup import LogFormat, log_event
from syncpoint.coordinator.sanitize import dump_safe_json, escape_text

MIN_WIDTH, MAX_WIDTH = 80, 100
MAX_ROWS = 50
"""Maximum number of table rows, except with `--json`."""


logger = logging.getLogger("syncpoint.commands")

_message_format: LogFormat = "text"


class ExitCode(IntEnum):
    """The exit codes of all commands. Each command's help says what they mean for it."""

    OK = 0
    FAILED = 1
    INVALID = 2
    """An option, a file or the configuration must change."""
    PENDING = 3
    """Work remains."""
    NEEDS_ATTENTION = 4
    """The request was rejected, or something needs an operator."""
    NOT_FOUND = 5
    INTERRUPTED = 130
    TERMINATED = 143


class _EscapingConsole(Console):
    """Console that ignores markup and prints invisible characters as escapes."""

    def __init__(self, **options: Any) -> None:
        super().__init__(highlight=False, markup=False, emoji=False, **options)

    def render_str(self, text: str, **options: Any) -> Text:
        return super().render_str(escape_text(text), **options)


def stdout_console() -> Console:
    """Return a console for stdout, with its width clamped.

    The maximum keeps prose readable. The minimum makes a narrow terminal wrap lines instead of
    truncating table columns.
    """
    console = _EscapingConsole()
    if not MIN_WIDTH <= console.width <= MAX_WIDTH:
        console = _EscapingConsole(width=min(max(console.width, MIN_WIDTH), MAX_WIDTH))
    return console


def stderr_console() -> Console:
    """Return a console for stderr."""
    return _EscapingConsole(stderr=True)


def print_line(text: str) -> None:
    """Print one line on stdout, escaped and without wrapping it."""
    stdout_console().print(text, soft_wrap=True)


def print_json(value: Any) -> None:
    """Print a value as one line of JSON on stdout."""
    print(_encode_json(value), flush=True)


async def print_json_list(name: str, values: AsyncIterator[Any], **others: Any) -> None:
    """Print a JSON object on one line, streaming `values` as the list under its first key."""
    print(f"{{{_encode_json(name)}: [", end="")
    separator = ""
    async for value in values:
        print(separator, _encode_json(value), sep="", end="")
        separator = ", "
    rest = "".join(f", {_encode_json(key)}: {_encode_json(value)}" for key, value in others.items())
    print(f"]{rest}}}", flush=True)


def _encode_json(value: Any) -> str:
    text = dump_safe_json(value)
    try:
        text.encode(getattr(sys.stdout, "encoding", None) or "utf-8")
    except UnicodeEncodeError:  # fall back to ASCII escapes
        text = json.dumps(value)
    return text


def progress_bar(console: Console) -> Progress:
    """Create a progress bar that appears only on a terminal and is erased when done."""
    return Progress(
        TextColumn("{task.description}", markup=False),
        BarColumn(),
        MofNCompleteColumn(),
        TimeElapsedColumn(),
        console=console,
        transient=True,
        disable=not console.is_terminal,
    )


def set_message_format(log_format: LogFormat) -> None:
    """Set the format of `notify`, to match the format of the logs."""
    global _message_format
    _message_format = log_format


def notify(text: str, level: int = logging.ERROR) -> None:
    """Print a message on stderr, as one plain line or as a JSON log record of this `level`."""
    text = mask_passwords(text)  # usage errors quote their arguments
    if _message_format == "json":
        log_event(logger, level, "told", "%s", text)
    else:
        print(f"syncpoint: {escape_text(text)}", file=sys.stderr, flush=True)


@contextmanager
def deduplicate_warnings() -> Iterator[None]:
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
