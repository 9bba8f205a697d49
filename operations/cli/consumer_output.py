"""The output of `syncpoint consumers list`, `show` and `dead-letters`."""

from __future__ import annotations

from collections.abc import Sequence
from typing import TYPE_CHECKING, Any

import msgspec
from rich import box
from rich.table import Table

from syncpoint._console import print_json, print_line, print_table, stdout_console
from syncpoint.coordinator.engine.statistics.consumers import (
    DeadLetterSummary,
    GroupStatus,
    PartitionStatus,
    Supersession,
    format_group_command,
)
from syncpoint.coordinator.errors import one_line
from syncpoint.coordinator.runtime.commands import format_command
from syncpoint.coordinator.runtime.scheduling import now_ms
from syncpoint.coordinator.time_format import format_age, format_moment

if TYPE_CHECKING:
    from syncpoint.participants.kafka.consumer.dead_letters import StoredDeadLetter

    from ..server.monitor.dead_letters import ErrorGroups

MAX_VALUE_CHARACTERS = 4000


def group_to_json(group: GroupStatus) -> dict[str, Any]:
    """Return a group's fields, with the totals of its partitions."""
    totals = {"lag": group.lag, "age_seconds": group.age_seconds, "problem": group.problem}
    totals["measured_lag"] = group.measured_lag
    return {**msgspec.to_builtins(group), **totals}


def print_groups(groups: Sequence[GroupStatus]) -> None:
    """Print a row for each group, and then their problems."""
    if not groups:
        print_line("No consumer group has started in mode outbox.")
        print_line("For the groups of another service, add --app MODULE:COORDINATOR.")
        return
    table = _create_table("group", "participant", "lag", "oldest", "dead letters")
    for group in groups:
        dead_letters = f"{group.dead_letters:,}"
        table.add_row(group.group, group.participant, *_format_lag(group), dead_letters)
    print_table(stdout_console(), table)
    for group in groups:
        _print_problems(group)
        if group.failing:
            print_line(f"`{format_group_command('show', group.group)}` shows the messages.")


def print_group(group: GroupStatus) -> None:
    """Print a row for each partition of a group, and then its problems."""
    table = _create_table("topic", "partition", "next offset", "lag", "oldest")
    for each in group.partitions:
        table.add_row(each.topic, str(each.partition), str(each.offset), *_format_lag(each))
    print_table(stdout_console(), table)
    _print_problems(group)
    if len({each.topic for each in group.partitions}) > 1 and group.lag:
        options = "--topic", "TOPIC", "--reason", "TEXT"
        command = format_group_command("remove", group.group, *options)
        print_line(f"If the group no longer reads a topic, run `{command}`.")
    if group.dead_letters:
        print_line(
            f"Dead letters: {group.dead_letters:,}, the oldest for "
            f"{format_age(group.dead_letter_seconds)}. "
            f"`{format_command('consumers', 'dead-letters', group.group)}` lists them."
        )


def print_dead_letters(letters: Sequence[DeadLetterSummary], *, has_more: bool) -> None:
    """Print one page of dead letters."""
    table = _create_table("id", "key", "topic", "partition", "offset", "stored", "error")
    for each in letters:
        origin = each.topic, str(each.partition), str(each.offset)
        stored = format_moment(each.created_ms, now_ms())
        key = "(large record)" if each.is_withheld else "-" if each.key is None else each.key
        message = one_line(each.message)
        error = f"{each.error_type}: {message}" if message else each.error_type
        table.add_row(str(each.id), key, *origin, stored, error)
    print_table(stdout_console(), table, wrap_last=True)
    for state in Supersession:
        ids = [str(each.id) for each in letters if each.supersession is state]
        if ids and state.explanation:
            print_line(f"{'Id' if len(ids) == 1 else 'Ids'} {', '.join(ids)}. {state.explanation}")
    if has_more:
        print_line(f"There are more: continue with --after {letters[-1].id}.")


def print_errors(errors: ErrorGroups) -> None:
    """Print a row for each error class and place, with the message of its oldest dead letter."""
    table = _create_table("count", "error", "oldest id", "class, place and oldest message")
    for each in errors.groups:
        name = f"{each.error_type} {each.place}".rstrip()
        text = f"{name}: {one_line(each.message)}" if each.message else name
        table.add_row(f"{each.count:,}", each.error, str(each.example), text)
    print_table(stdout_console(), table, wrap_last=True)
    if errors.omitted:
        print_line(f"Less frequent errors that are not shown: {errors.omitted:,}.")
    if errors.is_limited:
        print_line(f"Only the oldest {errors.grouped:,} dead letters are counted.")


def print_dead_letter(
    letter_id: int, letter: StoredDeadLetter, supersession: Supersession, *, as_json: bool
) -> None:
    """Print a dead letter's record and traceback, with their secrets masked."""
    from syncpoint.participants.kafka.consumer.masking import RecordMasker  # needs aiokafka

    record = letter.record
    masker = RecordMasker(record)
    key = masker.format_bytes(record.key)
    value = masker.format_bytes(record.value)
    headers = [(name, masker.format_bytes(data, name)) for name, data in record.headers]
    if as_json:
        print_json(
            {
                "id": letter_id,
                "topic": record.topic,
                "partition": record.partition,
                "offset": record.offset,
                "timestamp_ms": record.timestamp,
                "key": key,
                "value": value,
                "headers": headers,
                "error_type": letter.error_type,
                "error": letter.error,
                "supersession": supersession.value,
            }
        )
        return
    origin = f"{record.topic}/{record.partition} at offset {record.offset}"
    print_line(f"Dead letter {letter_id}, from {origin}")
    if supersession.explanation:
        print_line(supersession.explanation)
    _print_field("Key", key)
    _print_field("Value", value)
    for name, text in headers:
        _print_field(f"Header {name}", text)
    print_line(f"Error: {letter.error_type}")
    for line in letter.error.rstrip("\n").split("\n"):
        print_line(f"    {line}")  # indented, so that a message cannot imitate a field


def _print_field(label: str, text: str | None) -> None:
    if text is None:
        print_line(f"{label} is null")
    elif len(text) > MAX_VALUE_CHARACTERS:
        print_line(f"{label}: {text[:MAX_VALUE_CHARACTERS]}… (--json shows the rest)")
    else:
        print_line(f"{label}: {text}")


def _print_problems(group: GroupStatus) -> None:
    for each in group.failing:
        print_line(
            f"Group {group.group}: {each.topic}/{each.partition} at offset {each.failed_offset} "
            f"fails with {each.failure}."
        )
        for line in each.failure_message.splitlines():
            print_line(f"    {line}")  # indented, so that a message cannot imitate other output
    for problem in dict.fromkeys(each.problem for each in group.problems.values()):
        print_line(f"Group {group.group}: the lag is unknown: {problem}.")


def _format_lag(status: GroupStatus | PartitionStatus) -> tuple[str, str]:
    """Return the number of unhandled records, and the age of the oldest."""
    if isinstance(status, GroupStatus) and status.problem and status.measured_lag is not None:
        age = format_age(status.age_seconds) if status.measured_lag else "-"
        return f"at least {status.measured_lag:,}", age
    if status.lag is None:
        return "unknown", "-"
    return f"{status.lag:,}", format_age(status.age_seconds) if status.lag else "-"


def _create_table(*headings: str) -> Table:
    return Table(*headings, box=box.SIMPLE, pad_edge=False)
