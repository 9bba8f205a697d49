"""Pair the two lines of each action in the audit log: its announcement and its outcome."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Sequence

import msgspec

from .audit import AuditEntry


class AuditRow(msgspec.Struct, frozen=True):
    """An action. `outcome` is None if it has no such line, and `first` if it has no other."""

    first: AuditEntry
    outcome: AuditEntry | None


def build_rows(entries: Sequence[AuditEntry]) -> list[AuditRow]:
    """Return one row for each action in `entries`. Both lists are newest first."""
    outcomes = _pair(entries)
    paired = set(outcomes.values())
    return [
        AuditRow(entry, entries[outcomes[index]])
        if index in outcomes
        else AuditRow(entry, entry if entry.outcome else None)
        for index, entry in enumerate(entries)
        if index not in paired
    ]


def extend_page(entries: Sequence[AuditEntry], limit: int) -> int:
    """Return the smallest page size from `limit` on that keeps each action's lines together."""
    for announcement, outcome in sorted(_pair(entries).items(), key=lambda pair: pair[1]):
        if outcome < limit:
            limit = max(limit, announcement + 1)
    return limit


def _pair(entries: Sequence[AuditEntry]) -> dict[int, int]:
    """Map the index of each announcement to the index of its outcome.

    The file and the decision log number their lines separately. If only one line of an action is
    in the log, the two are paired only if no other line fits.
    """
    announcements = {
        (_subject(entry), bool(entry.origin), entry.number): index
        for index, entry in enumerate(entries)
        if not entry.outcome
    }
    pairs: dict[int, int] = {}
    unpaired: defaultdict[tuple[str, ...], list[int]] = defaultdict(list)
    for index, entry in enumerate(entries):
        key = _subject(entry), bool(entry.origin), entry.of or 0
        if key in announcements:
            pairs[announcements[key]] = index
        elif index not in pairs:
            unpaired[_subject(entry)].append(index)
    for newer, older in (indexes for indexes in unpaired.values() if len(indexes) == 2):
        outcome, announcement = entries[newer], entries[older]
        is_split = bool(outcome.origin) != bool(announcement.origin)
        if is_split and outcome.outcome and not announcement.outcome:
            pairs[older] = newer
    return pairs


def _subject(entry: AuditEntry) -> tuple[str, ...]:
    return entry.by, entry.source, entry.action, entry.target
