"""Format times, durations and counts for messages, the command line and the dashboard."""

from __future__ import annotations

from datetime import UTC, datetime

DAY_MS = 86_400_000
_UNITS = (("d", 86_400), ("h", 3_600), ("min", 60), ("s", 1))


def format_clock(at_ms: int, today_ms: int | None = None, *, precise: bool = False) -> str:
    """Format a time in UTC. The date is left out if it is that of `today_ms`."""
    try:
        moment = datetime.fromtimestamp(at_ms // 1000, UTC)
    except OverflowError, ValueError:
        return "after the year 9999"
    is_today = today_ms is not None and at_ms // DAY_MS == today_ms // DAY_MS
    date = "" if is_today else f"{moment:%Y-%m-%d} "
    return f"{date}{moment:%H:%M:%S}{f'.{at_ms % 1000:03}' if precise else ''} UTC"


def format_moment(at_ms: int, now_ms: int) -> str:
    """Format a time with its distance from now, such as `12:00:05 UTC (in 5 s)`."""
    distance = format_span(max(round(abs(at_ms - now_ms), -3), 1000))
    relative = f"in {distance}" if at_ms > now_ms else f"{distance} ago"
    return f"{format_clock(at_ms, now_ms)} ({relative})"


def format_span(duration_ms: float) -> str:
    """Format a duration in at most two units, such as `5 ms`, `1.2 s` or `3 d 4 h`."""
    if duration_ms < 999.5:
        return f"{max(duration_ms, 0):.0f} ms"
    if duration_ms < 9_950:
        return f"{duration_ms / 1000:.2g} s"
    seconds = round(duration_ms / 1000)
    parts: list[str] = []
    for unit, length in _UNITS:
        count, seconds = divmod(seconds, length)
        if count or parts:
            parts.append(f"{count} {unit}" if count else "")
    return " ".join(parts[:2]).strip()


def format_age(seconds: float) -> str:
    """Format an age in the largest unit for which the value is at least 2."""
    for unit, length in _UNITS[:-1]:
        if seconds >= 2 * length:
            return f"{seconds / length:.0f} {unit}"
    return f"{seconds:.1f} s"


def format_duration(seconds: float | None) -> str:
    """Format a duration in µs, ms or s."""
    if seconds is None:
        return "-"
    if seconds < 0.001:
        return f"{seconds * 1e6:.0f} µs"
    if seconds < 0.9995:
        return f"{seconds * 1000:.3g} ms"
    return f"{seconds:.3g} s" if seconds < 100 else f"{seconds:,.0f} s"


def format_local_time(at_ms: int) -> str:
    """Format a time in this machine's time zone."""
    return f"{datetime.fromtimestamp(at_ms / 1000):%Y-%m-%d %H:%M:%S}"


def pluralize(number: int, singular: str, plural: str = "") -> str:
    """Format a count with the words that agree with it. The default plural adds an s."""
    words = singular if number == 1 else plural or f"{singular}s"
    return f"{number} {words}"
