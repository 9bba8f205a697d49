"""Format clock times and durations, from milliseconds to years, for the view of a saga."""

from __future__ import annotations

import json
from datetime import UTC, datetime
from typing import Any, NoReturn

import msgspec

from syncpoint.coordinator.errors import ConfigurationError

DAY_MS = 86_400_000
_UNITS = (("d", 86_400), ("h", 3_600), ("min", 60), ("s", 1))


def format_span(duration_ms: float) -> str:
    """Format a duration in at most two units, such as `5 ms`, `1.2 s` or `3 d 4 h`."""
    if duration_ms < 999.5:
        return f"{max(duration_ms, 0):.0f} ms"
    if duration_ms < 9_950:
        return f"{duration_ms / 1000:.2g} s"
    seconds, parts = round(duration_ms / 1000), list[str]()
    for unit, length in _UNITS:
        count, seconds = divmod(seconds, length)
        if count or parts:
            parts.append(f"{count} {unit}" if count else "")
    return " ".join(parts[:2]).strip()


def format_clock(at_ms: int, today_ms: int | None = None, *, precise: bool = False) -> str:
    """Format a time in UTC. The date is left out if it is that of `today_ms`."""
    try:
        moment = datetime.fromtimestamp(at_ms // 1000, UTC)
    except (OverflowError, ValueError):
        return "after the year 9999"
    is_today = today_ms is not None and at_ms // DAY_MS == today_ms // DAY_MS
    date = "" if is_today else f"{moment:%Y-%m-%d} "
    return f"{date}{moment:%H:%M:%S}{f'.{at_ms % 1000:03}' if precise else ''} UTC"


def format_moment(at_ms: int, now_ms: int) -> str:
    """Format a time with its distance from now, such as `12:00:05 UTC (in 5 s)`."""
    distance = format_span(max(round(abs(at_ms - now_ms), -3), 1000))
    relative = f"in {distance}" if at_ms > now_ms else f"{distance} ago"
    return f"{format_clock(at_ms, now_ms)} ({relative})"


# Format the arguments and results of a saga as bounded JSON.

_COMPACT = json.JSONEncoder(ensure_ascii=False)
_INDENTED = json.JSONEncoder(ensure_ascii=False, indent=2)


def format_inline(value: Any, limit: int) -> str:
    """Format a value as one line of at most `limit` characters."""
    return _encode(_COMPACT, value, limit)


def format_indented(value: Any, limit: int) -> list[str]:
    """Format a value as indented lines of at most `limit` characters in all."""
    return _encode(_INDENTED, value, limit).split("\n")


def format_arguments(arguments: Any, limit: int) -> str:
    """Format arguments as in a call, `name=value, ...`, in at most `limit` characters."""
    if not isinstance(arguments, dict):
        return "" if arguments is None else _truncate(str(arguments), limit)
    parts = (f"{name}={format_inline(value, limit)}" for name, value in arguments.items())
    return _truncate(", ".join(parts), limit)


def _encode(encoder: json.JSONEncoder, value: Any, limit: int) -> str:
    text = ""
    for chunk in encoder.iterencode(value):
        text += chunk
        if len(text) > limit:
            break
    return _truncate(text, limit)


def _truncate(text: str, limit: int) -> str:
    return text if len(text) <= limit else f"{text[: limit - 1]}…"


# Parse the result that an operator types for a step, in the CLI or the dashboard.


class InvalidResult(ConfigurationError):
    """A typed result is not valid JSON. The message never quotes it: it may hold a secret."""

    def __init__(self, problem: str, fix: str) -> None:
        super().__init__(f"the result is not valid JSON ({problem}): {fix}")
        self.problem = problem
        self.fix = fix


def parse_step_result(text: str) -> msgspec.Raw:
    """Return `text` as compact JSON with its digits unchanged, or raise `InvalidResult`."""
    text = text.removeprefix("\ufeff").rstrip()
    if not text:
        raise InvalidResult("it is empty", "write null for a step that returns nothing")
    try:
        json.loads(text, object_pairs_hook=_reject_duplicates, parse_constant=_reject_constant)
        msgspec.json.decode(text)  # also rejects lone surrogates and numbers out of range
    except json.JSONDecodeError as error:
        problem = f"{error.msg.removesuffix(' at')} at line {error.lineno}, column {error.colno}"
        raise InvalidResult(problem, _suggest_fix(text)) from error
    except RecursionError as error:
        raise InvalidResult("it is nested too deeply", "use a flatter value") from error
    except ValueError as error:
        problem = "it has an invalid character or a number that is out of range"
        raise InvalidResult(problem, "correct or remove that value") from error
    return msgspec.Raw(msgspec.json.format(text.encode(), indent=-1))


def _reject_duplicates(pairs: list[tuple[str, Any]]) -> None:
    if len(dict(pairs)) < len(pairs):
        raise InvalidResult("an object has the same key twice", "keep one of them")


def _reject_constant(name: str) -> NoReturn:
    raise InvalidResult(f"{name} is not a JSON number", "use a finite number or null")


def _suggest_fix(text: str) -> str:
    if any(quote in text for quote in "\u201c\u201d"):
        return 'replace the typographic quotes with straight ones (")'
    return (
        'put text and keys in double quotes, as in "ch_42" or {"id": "ch_42"}, and write null, '
        "true and false in lower case"
    )
