"""Format durations, lists of names and configuration commands for Kafka diagnostics."""

from __future__ import annotations

from collections.abc import Sequence

from ..resource_manager import NO_TIMEOUT_MS

MAX_NAMES = 5


def alter_topic_command(servers: str, topic: str, setting: str, value: object) -> str:
    """Return the command that changes a topic setting."""
    return (
        f"kafka-configs.sh --bootstrap-server {servers} --alter --entity-type topics "
        f"--entity-name {topic} --add-config {setting}={value}"
    )


def server_properties_hint(name: str, value: object) -> str:
    """Return the instructions for a setting that can only be changed in `server.properties`."""
    return (
        f"{name}={value} in server.properties of every broker, then restart them one after the "
        "other"
    )


def format_duration(milliseconds: float) -> str:
    """Format a duration, followed by its exact value in milliseconds."""
    if milliseconds < 0 or milliseconds == NO_TIMEOUT_MS:
        return f"unlimited ({milliseconds:.0f} ms)"
    for unit, length in (("d", 86_400_000), ("h", 3_600_000), ("min", 60_000), ("s", 1000)):
        if milliseconds >= 2 * length:
            return f"{milliseconds / length:.3g} {unit} ({milliseconds:.0f} ms)"
    return f"{milliseconds:.0f} ms"


def format_names(names: Sequence[str]) -> str:
    return ", ".join(names[:MAX_NAMES]) + format_overflow(names)


def format_overflow(names: Sequence[str]) -> str:
    return f" and {len(names) - MAX_NAMES} more" if len(names) > MAX_NAMES else ""
