"""What a command returns: results on stdout, progress and errors on stderr, and its exit code.

A terminal gets colors and progress bars; a file or CI log gets plain lines.

Every string is treated as one line of untrusted text and is escaped. Print a `Group` of strings for
several lines, and a `Text` for colors.
"""

from __future__ import annotations

import json
import logging
import os
import sys
from collections.abc import AsyncIterator, Iterator
from contextlib import contextmanager
from enum import IntEnum
from typing import Any

from rich.console import Console, RenderableType
from rich.progress import BarColumn, MofNCompleteColumn, Progress, TextColumn, TimeElapsedColumn
from rich.segment import Segments
from rich.table import Table
from rich.text import Text

from syncpoint.coordinator.passwords import mask_passwords
from syncpoint.coordinator.runtime.log_setup import LogFormat, emit
from syncpoint.coordinator.sanitize import dump_safe_json, escape_text

MIN_WIDTH = 80
MAX_WIDTH = 100
MAX_ROWS = 50
"""Maximum number of table rows, except with `--json`."""
MIN_PROSE_WIDTH = 24
"""Minimum width to which a table's column of sentences is wrapped."""
_UNLIMITED_WIDTH = 1_000_000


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

    The maximum keeps prose readable. Below the minimum, the terminal wraps lines itself, which
    keeps ids copyable. `print_table` is not bound by either.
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


def print_table(console: Console, table: Table, *, wrap_last: bool = False) -> None:
    """Print a table without breaking or truncating its cells.

    A terminal that is too narrow gets one field per line, like psql's expanded display. A pipe or
    file gets columns however wide they are, so that scripts see one layout.

    Args:
        console: The console for stdout.
        table: The table. Its columns are modified.
        wrap_last: The last column holds sentences, which may wrap between words.
    """
    available = Console().width
    unlimited = console.options.update_width(_UNLIMITED_WIDTH)
    width = console.measure(table, options=unlimited).maximum
    for column in table.columns:
        column.no_wrap = True
    if wrap_last:
        last = table.columns[-1]
        last.no_wrap = False
        sizes = [console.measure(cell, options=unlimited) for cell in (last.header, *last.cells)]
        longest_line = max(size.maximum for size in sizes)
        longest_word = max(size.minimum for size in sizes)
        narrowest = width - longest_line + max(longest_word, MIN_PROSE_WIDTH)
        width = min(width, max(narrowest, min(available, console.width)))
    # Not `console.is_terminal`, which FORCE_COLOR makes true for a script's pipe.
    is_terminal = console.file.isatty() or os.environ.get("TTY_COMPATIBLE") == "1"
    if is_terminal and width > available:
        _print_expanded(console, table, available, wrap_last)
    else:
        console.print(Segments(console.render(table, unlimited.update_width(width))), crop=False)


def _print_expanded(console: Console, table: Table, width: int, wrap_last: bool) -> None:
    """Print each row as a block, with each cell next to its heading."""
    headings = [" ".join(str(column.header).split()) for column in table.columns]
    heading_width = max(map(len, headings))
    labels = [f" {heading:<{heading_width}}  " for heading in headings]
    cell_widths = [_UNLIMITED_WIDTH] * len(labels)
    if wrap_last:
        cell_widths[-1] = max(width - len(labels[-1]), MIN_PROSE_WIDTH)
    if table.title:
        console.print(table.title, style=table.title_style)
    console.print()
    for row in zip(*(column.cells for column in table.columns), strict=True):
        for label, cell, cell_width in zip(labels, row, cell_widths, strict=True):
            for number, line in enumerate(_render_cell(console, cell, cell_width)):
                prefix = " " * len(label) if number else label
                console.print(Text.assemble((prefix, "bold"), line), soft_wrap=True)
        console.print()


def _render_cell(console: Console, cell: RenderableType, width: int) -> Iterator[Text]:
    """Yield a cell's lines, wrapped to `width` or to its longest word."""
    unlimited = console.options.update_width(_UNLIMITED_WIDTH)
    longest_word = console.measure(cell, options=unlimited).minimum
    options = unlimited.update_width(max(width, longest_word))
    for line in console.render_lines(cell, options, pad=False):
        yield Text.assemble(*((segment.text, segment.style or "") for segment in line))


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
        # Before rich 14.3, a disabled bar prints an empty line.
        console=console if console.is_terminal else Console(quiet=True),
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
        emit(logger, level, "told", "{text}", text=text)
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
