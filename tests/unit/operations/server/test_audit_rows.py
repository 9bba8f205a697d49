"""Pairing the lines of actions, which the file and the decision log number separately."""

from __future__ import annotations

from msgspec.structs import replace

from syncpoint._operations.server.audit import AuditEntry, build_entry
from syncpoint._operations.server.audit_rows import build_rows
from tests.support.operations.server_app import TERMINAL


def line(number: int, text: str, of: int | None = None, *, shared: bool = False) -> AuditEntry:
    reason, outcome = ("", text) if of else (text, "")
    entry = build_entry(TERMINAL, "retry", "a", reason, outcome, of, (), number=number, previous="")
    return replace(entry, origin=entry.hash if shared else "")


def summarize(*entries: AuditEntry) -> list[tuple[str, str | None]]:
    return [(row.first.reason, row.outcome and row.outcome.outcome) for row in build_rows(entries)]


def test_equal_numbers_in_the_file_and_the_log_are_not_confused() -> None:
    local = line(2, "refused", 1), line(1, "second")
    shared = line(2, "done", 1, shared=True), line(1, "first", shared=True)
    assert summarize(*local, *shared) == [("second", "refused"), ("first", "done")]


def test_unpublished_outcome_is_paired_only_if_one_announcement_fits() -> None:
    outcome, first = line(2, "done", 1), line(8, "first", shared=True)
    assert summarize(outcome, first) == [("first", "done")]
    second = line(9, "second", shared=True)
    assert summarize(outcome, second, first) == [("", "done"), ("second", None), ("first", None)]
