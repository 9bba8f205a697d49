"""Violations planted in the evidence of a correct run, for testing the checker."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from typing import Any

import msgspec

from tests.faults.torture.model import (
    AIMED_ABORT,
    BALANCE,
    DATABASES,
    Change,
    Consumed,
    Ended,
    Evidence,
    Exit,
    Fault,
    History,
    Invoked,
    Line,
    Marker,
    OutcomeLine,
    ReadLine,
    Recorded,
    RecordedBranch,
    Sent,
    SnapshotLine,
    StatusLine,
    WaitLine,
)
from tests.faults.torture.sample_run import OWN_GID, SCANS, transaction

TOTAL = len(DATABASES) * 8 * BALANCE

# Damage.

DAMAGE: dict[str, tuple[str, Callable[[Evidence], Evidence]]] = {}
"""Each kind of damage by name, with the invariant that must report it."""

Damage = Callable[[Evidence], Evidence]


def damage(invariant: str) -> Callable[[Damage], Damage]:
    def add(do: Damage) -> Damage:
        DAMAGE[do.__name__.replace("_", " ")] = (invariant, do)
        return do

    return add


def change[T](value: T, **fields: Any) -> T:
    return msgspec.structs.replace(value, **fields)  # type: ignore[type-var]


def with_final_state(evidence: Evidence, **fields: Any) -> Evidence:
    return change(evidence, found=change(evidence.found, **fields))


def markers(evidence: Evidence, edit: Callable[[Marker], Iterator[Marker]]) -> Evidence:
    """Edit the marker rows, and adjust the balances to match."""
    rows = tuple(new for row in evidence.found.markers for new in edit(row))
    balances = {name: dict.fromkeys(range(8), BALANCE) for name in DATABASES}
    for row in rows:
        balances[row.database][row.account] += row.amount
    return with_final_state(evidence, markers=rows, balances=balances)


def lines(evidence: Evidence, edit: Callable[[Line], Line | None]) -> Evidence:
    (history,) = evidence.histories
    kept = tuple(new for line in history.lines if (new := edit(line)) is not None)
    return change(evidence, histories=(change(history, lines=kept),))


def with_outcome(evidence: Evidence, op: str, **fields: Any) -> Evidence:
    def edit(line: Line) -> Line:
        return change(line, **fields) if isinstance(line, OutcomeLine) and line.op == op else line

    return lines(evidence, edit)


def records(evidence: Evidence, edit: Callable[[Recorded], Iterator[Recorded]]) -> Evidence:
    return with_final_state(
        evidence, records=tuple(n for r in evidence.found.records for n in edit(r))
    )


def on_mysql(evidence: Evidence) -> Evidence:
    """Convert to the evidence of a run whose second database is MySQL, which has no writer ids."""

    def edit_row(row: Marker) -> Iterator[Marker]:
        yield change(row, writer=None) if row.database == DATABASES[1] else row

    def edit_record(record: Recorded) -> Iterator[Recorded]:
        kept = tuple(branch for branch in record.branches if branch.database != DATABASES[1])
        yield change(record, branches=kept)

    return records(markers(evidence, edit_row), edit_record)


def with_outbox(evidence: Evidence) -> Evidence:
    """Convert to the evidence of a run in mode `outbox`, with two more writers of its table."""
    added = (
        Recorded(transaction(7), "commit", (RecordedBranch(DATABASES[0], 700),), *SCANS),
        Recorded(transaction(8), "delegated", (RecordedBranch(DATABASES[0], 800),), *SCANS),
    )
    evidence = change(evidence, options=change(evidence.options, kafka=True, outbox=True))
    return with_final_state(
        evidence, records=(*evidence.found.records, *added), other_writers=(700, 800)
    )


def with_consumed(evidence: Evidence, *offsets: int, group_offset: int = 3) -> Evidence:
    """Add a consumer's rows and its offset. The sample's records have the offsets 0 and 2."""
    rows = tuple(Consumed(0, offset, 900) for offset in offsets)
    return with_final_state(evidence, consumed=rows, group_offsets={0: group_offset})


def with_read(evidence: Evidence, op: str, **fields: Any) -> Evidence:
    history = History("consumer", (ReadLine(n=0, at=1.0, mono=1.0, op=op, **fields),))
    return change(evidence, histories=(*evidence.histories, history))


def without(op: str, *numbers: int) -> Callable[[Marker], Iterator[Marker]]:
    def edit(row: Marker) -> Iterator[Marker]:
        if row.op != op or (numbers and row.change not in numbers):
            yield row

    return edit


@damage("I1")
def a_branch_is_lost(evidence: Evidence) -> Evidence:
    return markers(evidence, without("wide", 1))


@damage("I1")
def a_branch_of_who_was_cut_off_is_lost(evidence: Evidence) -> Evidence:
    return markers(evidence, without("silent", 0))


@damage("I1")
def two_branches_follow_two_decisions(evidence: Evidence) -> Evidence:
    def edit(record: Recorded) -> Iterator[Recorded]:
        for number, branch in enumerate(record.branches):
            name = record.transaction if number == 0 else transaction(50)
            yield change(record, transaction=name, branches=(branch,))
        if not record.branches:
            yield record

    return records(evidence, edit)


@damage("once")
def a_branch_is_applied_twice(evidence: Evidence) -> Evidence:
    def edit(row: Marker) -> Iterator[Marker]:
        yield row
        if row.op == "silent" and row.change == 0:
            yield row

    return markers(evidence, edit)


@damage("once")
def an_operation_is_applied_twice(evidence: Evidence) -> Evidence:
    def edit(row: Marker) -> Iterator[Marker]:
        yield row
        if row.op == "lone":
            yield change(row, writer=row.writer + 1)

    return markers(evidence, edit)


@damage("once")
def two_attempts_are_applied(evidence: Evidence) -> Evidence:
    def edit(row: Marker) -> Iterator[Marker]:
        yield row
        if row.op == "wide":
            yield change(row, transaction=transaction(9), writer=900 + row.change)

    return markers(evidence, edit)


@damage("I4")
def an_acknowledged_commit_is_missing(evidence: Evidence) -> Evidence:
    return markers(evidence, without("lone"))


@damage("I4")
def an_aborted_one_is_applied(evidence: Evidence) -> Evidence:
    return with_outcome(evidence, "lone", outcome="aborted")


@damage("I4")
def a_status_said_committed_of_what_is_not_there(evidence: Evidence) -> Evidence:
    def edit(line: Line) -> Line:
        if isinstance(line, StatusLine) and line.verb == "abort":
            return change(line, status="committed")
        return line

    evidence = records(evidence, lambda r: iter([r] if r.verdict == "commit" else []))
    return lines(evidence, edit)


@damage("I4")
def an_abort_returned_aborted_for_what_is_there(evidence: Evidence) -> Evidence:
    """The commit has replaced the abort before any scan or other request saw it."""

    def edit(line: Line) -> Line:
        if isinstance(line, StatusLine) and line.status == "committed":
            return change(line, verb=AIMED_ABORT, status="aborted")
        return line

    return lines(evidence, edit)


@damage("I4")
def a_commit_stands_in_the_log_and_nothing_is_there(evidence: Evidence) -> Evidence:
    evidence = with_outcome(evidence, "wide", outcome="unknown")
    return markers(evidence, without("wide"))


@damage("I3")
def the_log_says_abort_of_what_is_there(evidence: Evidence) -> Evidence:
    def edit(record: Recorded) -> Iterator[Recorded]:
        is_wide = record.transaction == transaction(1)
        yield change(record, verdict="abort", branches=()) if is_wide else record

    return records(evidence, edit)


@damage("I3")
def a_record_changes(evidence: Evidence) -> Evidence:
    def edit(record: Recorded) -> Iterator[Recorded]:
        yield change(record, last=SCANS[0])
        other = "commit" if record.verdict == "abort" else "abort"
        yield change(record, verdict=other, first=SCANS[1], last=SCANS[1])

    return records(evidence, edit)


@damage("I3")
def a_record_cannot_be_read(evidence: Evidence) -> Evidence:
    other = Recorded(transaction(60), "unreadable", (), *SCANS)
    return with_final_state(evidence, records=(*evidence.found.records, other))


@damage("I5")
def two_databases_without_a_record(evidence: Evidence) -> Evidence:
    return records(evidence, lambda r: iter([] if r.transaction == transaction(4) else [r]))


@damage("I5")
def a_published_one_without_a_record(evidence: Evidence) -> Evidence:
    def edit(line: Line) -> Line:
        is_lone = isinstance(line, Invoked) and line.op == "lone"
        return change(line, publishes=True) if is_lone else line

    return lines(evidence, edit)


@damage("I6")
def recovery_could_not_end_everything(evidence: Evidence) -> Evidence:
    return with_final_state(evidence, recover_exit=3)


@damage("I6")
def the_relays_stall(evidence: Evidence) -> Evidence:
    return with_final_state(with_outbox(evidence), is_outbox_stalled=True)


@damage("direct")
def only_ordinary_rounds_publish(evidence: Evidence) -> Evidence:
    return change(evidence, options=change(evidence.options, direct=True))


@damage("marker")
def no_marker_is_lost(evidence: Evidence) -> Evidence:
    return change(evidence, options=change(evidence.options, direct=True, leaderless=True))


@damage("I6")
def the_last_relay_fails(evidence: Evidence) -> Evidence:
    return with_final_state(with_outbox(evidence), relay_exit=3)


@damage("I1")
def a_committed_outbox_branch_is_missing(evidence: Evidence) -> Evidence:
    return with_final_state(with_outbox(evidence), other_writers=())


@damage("I3")
def a_decision_is_delegated_without_a_relay(evidence: Evidence) -> Evidence:
    return change(with_outbox(evidence), options=evidence.options)


@damage("I6")
def nothing_commits_after_the_faults(evidence: Evidence) -> Evidence:
    return with_final_state(evidence, calm_commits=0)


@damage("I6")
def a_process_does_not_end(evidence: Evidence) -> Evidence:
    return with_final_state(evidence, close_seconds=30.0)


@damage("I7")
def a_branch_is_left_prepared(evidence: Evidence) -> Evidence:
    return with_final_state(evidence, prepared=(*evidence.found.prepared, OWN_GID))


@damage("I8")
def a_foreign_branch_is_gone(evidence: Evidence) -> Evidence:
    return with_final_state(evidence, prepared=("somebody else",))


@damage("I9")
def a_record_goes_above_the_horizon(evidence: Evidence) -> Evidence:
    return records(evidence, lambda record: iter([change(record, last=SCANS[0])]))


@damage("I11")
def a_status_goes_backwards(evidence: Evidence) -> Evidence:
    def edit(line: Line) -> Line:
        if isinstance(line, StatusLine) and line.status == "forgotten":
            return change(line, status="undecided")
        return line

    return lines(evidence, edit)


@damage("I11")
def the_log_forgets_what_it_holds(evidence: Evidence) -> Evidence:
    def edit(line: Line) -> Line:
        if isinstance(line, StatusLine) and line.status == "aborted":
            return change(line, status="forgotten", since=11.0, mono=11.5)
        return line

    return lines(evidence, edit)


@damage("money")
def money_is_created(evidence: Evidence) -> Evidence:
    balances = dict(evidence.found.balances)
    balances["ledger"] = balances["ledger"] | {7: BALANCE + 1}
    return with_final_state(evidence, balances=balances)


@damage("money")
def the_wrong_account_is_changed(evidence: Evidence) -> Evidence:
    def edit(row: Marker) -> Iterator[Marker]:
        yield change(row, account=6) if row.op == "lone" and row.change == 0 else row

    return markers(evidence, edit)


@damage("keys")
def a_key_is_applied_twice(evidence: Evidence) -> Evidence:
    def edit(row: Marker) -> Iterator[Marker]:
        yield row
        if row.op == "wide":
            yield change(row, op="again", transaction=transaction(5))

    return markers(with_outcome(evidence, "again", outcome="unknown", transaction=None), edit)


@damage("keys")
def a_repeat_is_told_another_transaction(evidence: Evidence) -> Evidence:
    return with_outcome(evidence, "again", transaction=transaction(4))


@damage("keys")
def a_repeat_gets_the_result_of_another(evidence: Evidence) -> Evidence:
    return with_outcome(evidence, "again", first="silent")


@damage("keys")
def a_repeat_is_applied_all_the_same(evidence: Evidence) -> Evidence:
    return with_outcome(evidence, "wide", outcome="repeat")


@damage("I1")
def a_record_is_missing(evidence: Evidence) -> Evidence:
    return with_final_state(evidence, sent=evidence.found.sent[1:])


@damage("I1")
def a_record_of_an_aborted_one_is_there(evidence: Evidence) -> Evidence:
    record = Sent("failed", "accounts 1", 0, 1, transaction(3))
    return with_final_state(evidence, sent=(*evidence.found.sent, record))


@damage("I1")
def a_record_has_the_key_of_another(evidence: Evidence) -> Evidence:
    first, *rest = evidence.found.sent
    return with_final_state(evidence, sent=(change(first, key="accounts 2"), *rest))


@damage("once")
def a_record_is_there_twice(evidence: Evidence) -> Evidence:
    first, *_ = evidence.found.sent
    return with_final_state(evidence, sent=(*evidence.found.sent, change(first, offset=9)))


@damage("once")
def a_record_is_that_of_another_attempt(evidence: Evidence) -> Evidence:
    first, *rest = evidence.found.sent
    return with_final_state(evidence, sent=(change(first, transaction=transaction(9)), *rest))


@damage("once")
def a_record_was_not_asked_for(evidence: Evidence) -> Evidence:
    record = Sent("lone", "ledger 4", 1, 0)
    return with_final_state(evidence, sent=(*evidence.found.sent, record))


@damage("order")
def two_records_of_a_key_are_turned_around(evidence: Evidence) -> Evidence:
    first, second = evidence.found.sent
    turned = (change(first, offset=second.offset), change(second, offset=first.offset))
    return with_final_state(evidence, sent=turned)


@damage("I1")
def a_consumer_skips_a_record(evidence: Evidence) -> Evidence:
    return with_consumed(evidence, 2)


@damage("I1")
def a_batch_commits_without_its_offset(evidence: Evidence) -> Evidence:
    return with_consumed(evidence, 0, 2, group_offset=0)


@damage("once")
def a_record_is_consumed_twice(evidence: Evidence) -> Evidence:
    return with_consumed(evidence, 0, 0, 2)


@damage("order")
def records_are_consumed_out_of_order(evidence: Evidence) -> Evidence:
    return with_consumed(evidence, 2, 0)


@damage("I13")
def a_record_overtakes_its_rows(evidence: Evidence) -> Evidence:
    return with_read(evidence, "wide", rows=(1, 0))


@damage("I13")
def a_record_overtakes_the_row_of_the_previous_record(evidence: Evidence) -> Evidence:
    return with_read(evidence, "silent", rows=(1, 1), last_consumed=-1)


@damage("I6")
def the_consumers_stall(evidence: Evidence) -> Evidence:
    return with_final_state(evidence, is_group_stalled=True)


@damage("I6")
def the_consumers_commit_no_batch_during_faults(evidence: Evidence) -> Evidence:
    return with_final_state(evidence, is_group_starved=True)


@damage("I7")
def readers_of_the_topic_wait(evidence: Evidence) -> Evidence:
    return with_final_state(evidence, waiting="readers wait behind 1 offsets")


@damage("history")
def a_record_that_no_history_mentions(evidence: Evidence) -> Evidence:
    record = Sent("nobody's", "ledger 4", 1, 0)
    return with_final_state(evidence, sent=(*evidence.found.sent, record))


@damage("I2")
def a_failed_statement_is_ignored(evidence: Evidence) -> Evidence:
    def edit(line: Line) -> Line:
        is_lone = isinstance(line, Invoked) and line.op == "lone"
        return change(line, must_abort=True) if is_lone else line

    return lines(evidence, edit)


@damage("I5")
def mysql_rows_without_a_record(evidence: Evidence) -> Evidence:
    def publish(line: Line) -> Line:
        is_lone = isinstance(line, Invoked) and line.op == "lone"
        return change(line, publishes=True) if is_lone else line

    def name(row: Marker) -> Iterator[Marker]:
        yield change(row, transaction=transaction(2)) if row.op == "lone" else row

    return markers(lines(on_mysql(evidence), publish), name)


@damage("I1")
def a_mysql_branch_is_lost(evidence: Evidence) -> Evidence:
    return markers(on_mysql(evidence), without("silent", 1))


@damage("I7")
def a_row_stays_locked(evidence: Evidence) -> Evidence:
    return with_final_state(evidence, locked=("account 2 of ledger",))


def with_cycle(evidence: Evidence, size: int = 2, **last: Any) -> Evidence:
    """Add a cycle from 100 s to a timeout at 105 s. `last` changes the wait of its last member."""
    rows = [Change(DATABASES[n % 2], n, 1) for n in range(size)]
    waits = [
        WaitLine(
            n=0, at=105.0, mono=105.0, op=f"member {n}", holds=rows[n], wants=rows[(n + 1) % size],
            held_since=99.0, since=100.0, deadline=110.0 if n < size - 1 else 105.0,
        )
        for n in range(size)
    ]  # fmt: skip
    waits[-1] = change(waits[-1], **last)
    added = (History(wait.op, (wait,)) for wait in waits)
    return change(evidence, histories=(*evidence.histories, *added))


@damage("deadlock")
def a_cycle_lasts_until_a_timeout(evidence: Evidence) -> Evidence:
    return with_cycle(evidence)


@damage("deadlock")
def a_cycle_of_four_lasts_until_a_timeout(evidence: Evidence) -> Evidence:
    return with_cycle(evidence, 4)


@damage("purge")
def mysql_markers_are_never_purged(evidence: Evidence) -> Evidence:
    return with_final_state(evidence, markers_at_end=3, markers_unpurged=3)


@damage("person")
def a_branch_ended_against_its_decision(evidence: Evidence) -> Evidence:
    return with_final_state(evidence, incidents=(OWN_GID,))


@damage("told")
def a_caller_met_a_bug(evidence: Evidence) -> Evidence:
    return with_outcome(evidence, "failed", outcome="surprise", error="KeyError: 1")


@damage("told")
def a_process_died_by_itself(evidence: Evidence) -> Evidence:
    return change(evidence, exits=(*evidence.exits, Exit("client-3-0", "died with 1")))


@damage("history")
def rows_that_no_history_mentions(evidence: Evidence) -> Evidence:
    def edit(line: Line) -> Line | None:
        is_silent = isinstance(line, Invoked) and line.op == "silent"
        return None if is_silent else line

    return lines(evidence, edit)


@damage("history")
def the_end_of_a_history_is_missing(evidence: Evidence) -> Evidence:
    return lines(evidence, lambda line: None if isinstance(line, Ended) else line)


@damage("history")
def somebody_was_told_twice(evidence: Evidence) -> Evidence:
    (history,) = evidence.histories
    again = next(line for line in history.lines if isinstance(line, OutcomeLine))
    *some, end = history.lines
    return change(evidence, histories=(change(history, lines=(*some, again, end)),))


@damage("history")
def a_fault_was_not_undone(evidence: Evidence) -> Evidence:
    return change(evidence, faults=(Fault("pause server", "", 1.0, 1.0, 2.0, "Traceback ..."),))


def with_snapshot(evidence: Evidence, since: float = 0.5, **fields: Any) -> Evidence:
    """Give the run readers, and add one attempt of theirs."""
    line = SnapshotLine(n=0, at=since, mono=since + 0.1, since=since, **fields)
    return change(
        evidence,
        options=change(evidence.options, reader="snapshot"),
        histories=(*evidence.histories, History("reader", (line,))),
    )


@damage("I12")
def a_snapshot_shows_half_a_transfer(evidence: Evidence) -> Evidence:
    return with_snapshot(evidence, total=TOTAL - 3)


@damage("evidence")
def every_snapshot_was_refused(evidence: Evidence) -> Evidence:
    return with_snapshot(evidence, error="LogUnavailable: the log is locked")


@damage("evidence")
def snapshots_succeeded_only_after_the_faults(evidence: Evidence) -> Evidence:
    return with_snapshot(evidence, since=30.0, total=TOTAL)


@damage("told")
def a_snapshot_raised_a_bug(evidence: Evidence) -> Evidence:
    return with_snapshot(with_snapshot(evidence, total=TOTAL), error="KeyError", is_surprise=True)
