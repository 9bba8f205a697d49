"""Read, explain and discard the rows that wait in the saga outboxes of a coordinator's databases.

A database that fails or is slow leaves a gap in the result, so that it never looks empty.
`saga_outbox_survey` counts the rows among the unfinished sagas.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Collection, Container, Mapping, Sequence
from typing import NamedTuple

import msgspec

from syncpoint.coordinator.coordinator import Coordinator
from syncpoint.coordinator.errors import TransactionError, one_line
from syncpoint.coordinator.runtime.commands import complete_commands, format_command
from syncpoint.coordinator.runtime.scheduling import now_ms
from syncpoint.coordinator.saga_outbox_inspection import (
    SagaOutboxInspectable,
    SagaOutboxInspector,
    WaitingSagaRow,
)
from syncpoint.coordinator.time_format import format_age, format_clock, pluralize
from syncpoint.saga.core.interventions import InterventionResult

MAX_ROWS = 10_000
"""Counting stops here in each database, so that its cost does not grow with a backlog."""
MAX_ROWS_OF_SAGA = 100
READ_TIMEOUT = 5.0

HELD_NEXT_STEP = "A row that is retried moves once the cause is fixed. Otherwise discard it."


class OutboxContents(msgspec.Struct, frozen=True):
    """Rows of the saga outboxes.

    Attributes:
        problems: Why a database could not be read, by participant.
        without_table: The participants that have no saga outbox.
        capped: True if a database may have more rows than were read.
        missing_privileges: What the role lacks, for each participant whose table was found.
    """

    rows: Sequence[WaitingSagaRow] = ()
    problems: Mapping[str, str] = {}
    without_table: Collection[str] = ()
    capped: bool = False
    missing_privileges: Mapping[str, Sequence[str]] = {}

    def describe_gaps(self, reported: Container[str] = ()) -> list[str]:
        """Return a sentence for each unreadable database that is not `reported` otherwise."""
        return [
            f"The saga outbox of {name} was not searched: {problem}"
            for name, problem in self.problems.items()
            if name not in reported
        ]


def list_inspectors(coordinator: Coordinator) -> dict[str, SagaOutboxInspector]:
    """Return the inspector of each participant that can have a saga outbox, by name."""
    return {
        participant.name: participant._inspect_saga_outbox()
        for participant in coordinator.participants
        if isinstance(participant, SagaOutboxInspectable)
    }


async def read_waiting(
    coordinator: Coordinator, limit: int = MAX_ROWS, *, due_only: bool = True
) -> OutboxContents:
    """Return the held rows and the oldest others. The coordinator need not be open."""
    return await _read_all(
        coordinator,
        lambda outbox: outbox.read_first(coordinator.cluster, limit, due_only=due_only),
        limit,
    )


async def find_waiting(coordinator: Coordinator, sagas: Collection[str]) -> OutboxContents:
    """Return the rows with these saga ids.

    A row is in the log before it leaves the table, so a saga that is in neither does not exist
    only if the log is read after this.
    """
    return await _read_all(
        coordinator,
        lambda outbox: outbox.read_sagas(coordinator.cluster, sagas, MAX_ROWS_OF_SAGA),
        MAX_ROWS_OF_SAGA,
    )


async def _read_all(
    coordinator: Coordinator,
    read: Callable[[SagaOutboxInspector], Awaitable[Sequence[WaitingSagaRow]]],
    limit: int,
) -> OutboxContents:
    found: dict[str, Sequence[WaitingSagaRow]] = {}
    problems = {}
    without_table = set()
    missing_privileges = {}

    async def read_one(name: str, outbox: SagaOutboxInspector) -> None:
        try:
            async with asyncio.timeout(READ_TIMEOUT):
                if (missing := await outbox.list_missing_privileges()) is None:
                    without_table.add(name)
                else:
                    missing_privileges[name] = missing
                    found[name] = await read(outbox)
        except TransactionError as error:
            problems[name] = complete_commands(one_line(error))
        except TimeoutError:
            problems[name] = f"no response within {READ_TIMEOUT:g} s"
        except Exception as error:  # its message may hold a secret
            problems[name] = f"unexpected {type(error).__name__}"

    await asyncio.gather(*(read_one(*item) for item in list_inspectors(coordinator).items()))
    # Two participants can share a database, and thus its table.
    rows = {
        (row.created_ms, row.id, row.saga): row
        for name in sorted(found, reverse=True)
        for row in found[name]
    }
    is_capped = any(len(each) >= limit for each in found.values())
    ordered = [rows[key] for key in sorted(rows)]
    return OutboxContents(
        ordered, dict(sorted(problems.items())), without_table, is_capped, missing_privileges
    )


def describe_row(row: WaitingSagaRow) -> str:
    """Return a sentence that says where a row waits, since when, and why if it is held."""
    age = format_age(max(now_ms() - row.created_ms, 0) / 1000)
    place = f"in the saga outbox of {row.database} since {format_clock(row.created_ms)} ({age})"
    if row.problem:
        retries = "not retried" if row.is_final else "retried"
        return f"The {_name_row(row)} is held {place}, and is {retries}: {row.problem}"
    start = f", and is due at {format_clock(row.start_ms)}" if row.start_ms > now_ms() else ""
    return f"The {_name_row(row)} waits {place}{start}."


def advise(rows: Sequence[WaitingSagaRow]) -> str:
    """Return what an operator can do about the rows of one saga."""
    if any(row.problem for row in rows):
        return HELD_NEXT_STEP
    first = rows[0]
    service = f" of service {first.service}" if first.service else ""
    return (
        f"A worker{service} moves it to the log: start one. If one is running, check that it has "
        f"the participant {first.database}, and read its warnings."
    )


def _name_row(row: WaitingSagaRow) -> str:
    return f"event {row.name}" if row.is_event else f"start of {row.name}"


async def reject_waiting(coordinator: Coordinator, saga: str) -> InterventionResult | None:
    """Return the rejection of an action on a saga that the log lacks, if its start is waiting."""
    rows = (await find_waiting(coordinator, [saga])).rows
    start = next((row for row in rows if not row.is_event), None)
    if start is None:
        return None
    discard = format_command("sagas", "discard", saga, "--reason", "TEXT")
    detail = f"start a worker and try again, or delete it with `{discard}`"
    message = f"still waits in the saga outbox of {start.database}: {detail}"
    return InterventionResult(message, is_rejected=True, detail=detail)


class Discard(NamedTuple):
    """The deletion of a saga's held rows or, if it has none, of all its waiting rows."""

    saga: str
    rows: Sequence[WaitingSagaRow]

    @classmethod
    async def plan(cls, coordinator: Coordinator, saga: str) -> Discard:
        """Select the rows. Raises `TransactionError` if it is unknown whether there are any."""
        found = await find_waiting(coordinator, [saga])
        if found.problems and not found.rows:
            raise TransactionError(" ".join(found.describe_gaps()))
        return cls(saga, [row for row in found.rows if row.problem] or found.rows)

    @property
    def proposal(self) -> str:
        return f"{self._describe(len(self.rows))} would be discarded"

    @property
    def consequences(self) -> list[str]:
        sentences = [
            f"The {_name_row(row)} is lost, although the transaction that stored it has committed."
            for row in self.rows
        ]
        if not all(row.is_final for row in self.rows):
            sentences.append("A worker that has just read a row can still move it to the log.")
        return list(dict.fromkeys(sentences))

    async def run(self, coordinator: Coordinator) -> str:
        """Delete the rows, and return what has happened. Raises `TransactionError`."""
        deleted = 0
        for name, outbox in list_inspectors(coordinator).items():
            if ids := [row.id for row in self.rows if row.database == name]:
                deleted += await outbox.delete(self.saga, ids)
        gone = len(self.rows) - deleted
        others = f"; {pluralize(gone, 'row')} had already left the table" if gone else ""
        return f"discarded {self._describe(deleted)}{others}"

    def _describe(self, count: int) -> str:
        databases = " and ".join(sorted({row.database for row in self.rows}))
        return f"{pluralize(count, 'row')} of saga {self.saga} in the saga outbox of {databases}"
