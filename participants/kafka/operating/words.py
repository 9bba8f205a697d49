"""Format durations, lists of names and configuration commands for Kafka diagnostics."""

from __future__ import annotations

from collections.abc import Sequence

from syncpoint.participants.kafka.timeouts import FOR_EVER_MS

NAMES_MAX = 5


def alter(servers: str, topic: str, setting: str, value: object) -> str:
    """Return the command that changes a topic setting."""
    return (
        f"kafka-configs.sh --bootstrap-server {servers} --alter --entity-type topics "
        f"--entity-name {topic} --add-config {setting}={value}"
    )


def in_the_file(name: str, value: object) -> str:
    """Return the instructions for a setting that can only be changed in `server.properties`."""
    return (
        f"{name}={value} in server.properties of every broker, then restart them one after the "
        "other"
    )


def span(milliseconds: float) -> str:
    """Format a duration, followed by its exact value in milliseconds."""
    if milliseconds < 0 or milliseconds == FOR_EVER_MS:
        return f"unlimited ({milliseconds:.0f} ms)"
    for unit, length in (("d", 86_400_000), ("h", 3_600_000), ("min", 60_000), ("s", 1000)):
        if milliseconds >= 2 * length:
            return f"{milliseconds / length:.3g} {unit} ({milliseconds:.0f} ms)"
    return f"{milliseconds:.0f} ms"


def count(number: int, noun: str) -> str:
    return f"{number} {noun}{'' if number == 1 else 's'}"


def names_of(names: Sequence[str]) -> str:
    return ", ".join(names[:NAMES_MAX]) + more_than(names)


def more_than(names: Sequence[str]) -> str:
    return f" and {len(names) - NAMES_MAX} more" if len(names) > NAMES_MAX else ""
