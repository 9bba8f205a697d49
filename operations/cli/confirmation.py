"""The question that a command asks before it acts on many sagas or records."""

from __future__ import annotations

import sys

from syncpoint.coordinator.errors import ConfigurationError
from syncpoint.coordinator.sanitize import escape_text


def confirm(question: str) -> bool:
    """Ask a question on stderr, wait for the answer, and return whether it is yes.

    Raises:
        ConfigurationError: There is no terminal on which to ask.
    """
    if not all(stream and stream.isatty() for stream in (sys.stdin, sys.stderr)):
        raise ConfigurationError(
            f'there is no terminal to ask "{question}", so nothing was changed: add --yes'
        )
    print(f"{escape_text(question)} [y/N] ", end="", file=sys.stderr, flush=True)
    return sys.stdin.readline().strip().lower() in ("y", "yes")
