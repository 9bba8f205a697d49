"""Pure checks of the committed records in the topic."""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Iterator, Mapping, Sequence

from tests.faults.torture.model import DATABASES, FinalState, Invoked, Marker, ReadLine, Sent

Wrong = tuple[str, str]
"""The name of an invariant, and what breaks it."""


def check_records(
    found: FinalState, invoked: Mapping[str, Invoked], markers: Mapping[str, Sequence[Marker]]
) -> Iterator[Wrong]:
    """Check that each sending operation has both its record and its rows, or neither."""
    counts = Counter(record.op for record in found.sent)
    for record in found.sent:
        if record.op not in invoked:
            yield "history", f"a record of {record.op} is there, which no history mentions"
            continue
        yield from _check_record(record, invoked[record.op], markers.get(record.op, ()))
    for op, count in counts.items():
        if count > 1:
            yield "once", f"the record of {op} is there {count} times"
    for op, invocation in invoked.items():
        if invocation.sends and op in markers and not counts[op]:
            yield "I1", f"{op} is there, but not its record"
    if found.waiting:
        yield "I7", found.waiting
    yield from _check_order(found)
    yield from _check_consumed(found)


def check_reads(
    reads: Sequence[ReadLine], sent: Sequence[Sent], markers: Mapping[str, Sequence[Marker]]
) -> Iterator[Wrong]:
    """Check that consumers saw the rows of each record's commit, and of the previous record."""
    previous: dict[str, int] = {}
    latest: dict[int, int] = {}
    for record in sorted(sent, key=lambda record: record.offset):
        previous[record.op] = latest.get(record.partition, -1)
        latest[record.partition] = record.offset
    for read in reads:
        committed = Counter(row.database for row in markers.get(read.op, ()))
        for database, count in zip(DATABASES, read.rows, strict=True):
            if count < committed[database]:
                yield "I13", f"the consumer of {read.op} missed its rows in {database}"
        if read.last_consumed is not None and read.last_consumed < previous.get(read.op, -1):
            yield "I13", f"the consumer of {read.op} missed the row of the previous record"


def _check_consumed(found: FinalState) -> Iterator[Wrong]:
    """Check that exactly the records below the group's offsets have a row, once and in order."""
    expected = {
        (record.partition, record.offset)
        for record in found.sent
        if record.offset < found.group_offsets.get(record.partition, 0)
    }
    counts = Counter((row.partition, row.offset) for row in found.consumed)
    for partition, offset in sorted(expected - counts.keys()):
        yield "I1", f"the group is past record {partition}/{offset}, which has no row"
    for (partition, offset), count in counts.items():
        if (partition, offset) not in expected:
            yield "I1", f"{partition}/{offset} has a row, but is no record below the group's offset"
        if count > 1:
            yield "once", f"record {partition}/{offset} was consumed {count} times"
    latest: dict[int, int] = {}
    for partition, offset in counts:
        if offset < latest.get(partition, 0):
            yield "order", f"record {partition}/{offset} was consumed after {latest[partition]}"
        latest[partition] = offset
    if found.is_group_starved:
        yield "I6", "the consumers committed no batch during the faults"
    if found.is_group_stalled:
        yield "I6", "the consumers did not handle the backlog after the faults"


def _check_record(record: Sent, invocation: Invoked, rows: Sequence[Marker]) -> Iterator[Wrong]:
    if not rows:
        yield "I1", f"the record of {record.op} is there, and nothing else of it"
    if not invocation.sends:
        yield "once", f"{record.op} sent a record, which nobody asked for"
    if record.key != record_key(invocation):
        yield (
            "I1",
            f"the record of {record.op} has the key {record.key}, not {record_key(invocation)}",
        )
    if rows and record.transaction not in {row.transaction for row in rows}:
        yield "once", f"the record of {record.op} is that of {record.transaction}"


def record_key(invocation: Invoked) -> str:
    """Return the debited account, whose row is locked before the record is sent."""
    return (
        f"{invocation.changes[0].database} {invocation.changes[0].account}"
        if invocation.changes
        else ""
    )


def _check_order(found: FinalState) -> Iterator[Wrong]:
    """Check that each key's records are in the order of its marker rows.

    The record is sent while the account's row is locked, so the two orders must match.
    """
    sent: dict[str, list[str]] = defaultdict(list)
    for record in sorted(found.sent, key=lambda record: (record.partition, record.offset)):
        sent[record.key].append(record.op)
    ops = {record.op for record in found.sent}
    changed: dict[str, list[str]] = defaultdict(list)
    for row in found.markers:
        if row.change == 0 and row.op in ops:
            changed[f"{row.database} {row.account}"].append(row.op)
    for key, order in changed.items():
        once, twice = list(dict.fromkeys(order)), list(dict.fromkeys(sent[key]))
        if sorted(once) == sorted(twice) and once != twice:
            index = next(n for n, op in enumerate(once) if op != twice[n])
            detail = f"of {key}, {once[index]} came before {twice[index]}, and its record after"
            yield "order", detail
