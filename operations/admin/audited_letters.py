"""The form of a dead letter among the targets of an audit entry. No I/O."""

from __future__ import annotations

import json

from syncpoint.coordinator.engine.statistics.consumers import DeadLetterSummary

_BEFORE_KEY = " with key "
"""A topic has no spaces, so all text after this is the key."""


def describe_letter(letter: DeadLetterSummary) -> str:
    """Return a dead letter's id, topic, partition, offset and masked key."""
    origin = f"{letter.id}: {letter.topic}/{letter.partition} at offset {letter.offset}"
    if letter.is_withheld:
        return f"{origin} (too large to mask its key)"
    if letter.key is None:
        return origin
    return f"{origin}{_BEFORE_KEY}{json.dumps(letter.key, ensure_ascii=False)}"


def remove_key(target: str) -> str:
    """Return a result of `describe_letter` for a role that may not see application data."""
    return target.partition(_BEFORE_KEY)[0]
