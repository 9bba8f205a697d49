"""An operator's changes to a consumer group. Each applies only to what its preview has found.

Importing this module needs aiokafka.
"""

from __future__ import annotations

import asyncio
from abc import ABC, abstractmethod
from collections import Counter
from collections.abc import Callable, Sequence
from typing import Any

from syncpoint._console import ExitCode
from syncpoint.coordinator.coordinator import Coordinator
from syncpoint.coordinator.engine.statistics.consumers import format_group_command
from syncpoint.coordinator.errors import (
    ConfigurationError,
    OutcomeUnknown,
    TransactionError,
    one_line,
)
from syncpoint.coordinator.runtime.commands import format_command
from syncpoint.participants.kafka import Kafka
from syncpoint.participants.kafka.consumer.database import ConsumerDatabase
from syncpoint.participants.kafka.consumer.dead_letters import (
    PAGE_ROWS,
    DeadLetterOutcome,
    DeadLetters,
    DeadLetterSelection,
)
from syncpoint.participants.kafka.consumer.declared import DeclaredConsumer, list_declared
from syncpoint.participants.kafka.consumer.failures import describe_failure
from syncpoint.participants.kafka.consumer.letter_reader import DeadLetterReader
from syncpoint.participants.kafka.consumer.positions import PositionChanged
from syncpoint.participants.kafka.consumer.removal import GroupPositions, GroupRemoval, TopicRemoval
from syncpoint.participants.kafka.consumer.retry_status import (
    RetryState,
    find_member_obstacle,
    find_table_obstacle,
    read_retry_states,
    summarize_retries,
)
from syncpoint.saga.core.marks import join_names
from syncpoint.saga.worker.extension import disable_sagas

from .audited_letters import describe_letter

MAX_AUDITED_IDS = 1000
MAX_AUDITED_RECORDS = 100
"""The first changed dead letters, which the audit log has with their origins and keys."""
MAX_AUDITED_BYTES = 2**24
"""The size of the records that are masked for one read of their keys."""
RESULT_INTERVAL = 0.5
RESULT_PATIENCE = 10.0
"""Seconds without a finished request after which a command stops waiting for the members."""
OBSTACLE_PATIENCE = 3.0
"""The same for the first result, if the preview has found an obstacle. That may be a rebalance."""

_SUPERSEDED_FIX = (
    "discard those, or retry with --include-superseded (`include_superseded` in the API, or the "
    "checkbox on a dead letter's page), which can overwrite the work of later records"
)

Verdict = tuple[ExitCode, str]
"""An exit code, and a message without application data."""
Progress = Callable[[int, int], None]
"""Receives the number of finished targets, and their total."""


class GroupAction(ABC):
    """A change to one consumer group. Both of its steps need the coordinator to be open."""

    @abstractmethod
    async def preview(self) -> Verdict:
        """Find the targets. Return OK with the change in the imperative, or else a refusal."""

    @abstractmethod
    async def apply(self, progress: Progress) -> Verdict:
        """Change the targets of the preview."""

    @abstractmethod
    def to_json(self) -> dict[str, Any]:
        """Return the details of the preview, and of the change so far."""

    def list_affected(self) -> Sequence[str]:
        """Return the changed targets for the audit log, also after an interruption."""
        return ()


class _DeadLetterAction(GroupAction):
    """A change to the dead letters with `ids`, or to all for None."""

    _verb: str
    _past_tense: str

    def __init__(
        self, coordinator: Coordinator, events: Kafka, group: str, ids: Sequence[int] | None
    ) -> None:
        self._events = events
        self._group = group
        self._ids = ids
        self._letters = open_dead_letters(coordinator, events, group)
        self._selection = DeadLetterSelection()
        self._reader = DeadLetterReader(events, group)
        self._first_changed: list[int] = []
        self._upcoming: dict[int, str] = {}
        """The descriptions of the next dead letters, which cannot be read after their change."""
        self._descriptions: dict[int, str] = {}
        self._changed = 0
        self._failed = 0
        self._gone = 0
        self._superseded = 0
        """The selected dead letters that the retry itself has left out."""

    async def preview(self) -> Verdict:
        self._selection = found = await self._letters.select(self._ids)
        if missing := sorted(set(self._ids or ()).difference(found.ids)):
            return ExitCode.NOT_FOUND, describe_missing_letters(self._group, missing)
        if not found.ids:
            such = "" if self._ids is None else "such "
            return ExitCode.NOT_FOUND, f"group {self._group} has no {such}dead letters"
        return ExitCode.OK, self._describe_change()

    def _describe_change(self) -> str:
        found = self._selection
        return (
            f"{self._verb} {self._describe_selection()}, from {_join_counts(found.topics)}, "
            f"with {_join_counts(found.error_types)}"
        )

    async def apply(self, progress: Progress) -> Verdict:
        ids = self._selection.ids
        while (finished := self._changed + self._failed + self._gone + self._superseded) < len(ids):
            progress(finished, len(ids))
            try:
                await self._describe_upcoming(finished)
                await self._apply_from(finished)
            except Exception as error:
                doubt = ", whose outcome is unknown" if isinstance(error, OutcomeUnknown) else ""
                return ExitCode.FAILED, (
                    f"{self._summarize()}, then stopped at id {ids[finished]}{doubt}: "
                    f"{describe_failure(error)}. Fix that, and {self._verb} the rest"
                )
        if self._failed:
            return ExitCode.PENDING, (
                f"{self._summarize()}: {_format_listing_command(self._group)} shows the errors"
            )
        return ExitCode.OK, self._summarize()

    async def _describe_upcoming(self, index: int) -> None:
        ids = self._selection.ids[index : index + MAX_AUDITED_RECORDS]
        if self._changed < MAX_AUDITED_RECORDS and ids[0] not in self._upcoming:
            letters = await self._reader.list_by_ids(ids, MAX_AUDITED_BYTES)
            self._upcoming = {letter.id: describe_letter(letter) for letter in letters}

    @abstractmethod
    async def _apply_from(self, index: int) -> None:
        """Change and count one or more of the selected dead letters, starting at this one."""

    def to_json(self) -> dict[str, Any]:
        return {
            "matching": len(self._selection.ids),
            "topics": self._selection.topics,
            "error_types": self._selection.error_types,
            "done": self._changed,
            "failed": self._failed,
            "gone": self._gone,
        }

    def list_affected(self) -> Sequence[str]:
        described = [self._descriptions.get(each, str(each)) for each in self._first_changed]
        return self._append_rest(described)

    def list_changed_ids(self) -> Sequence[str]:
        """Like `list_affected`, but with only the id of each dead letter."""
        return self._append_rest([str(letter_id) for letter_id in self._first_changed])

    def _append_rest(self, first: list[str]) -> list[str]:
        more = self._changed - len(first)
        return [*first, f"and {more} more"] if more else first

    def _count_changed(self, ids: Sequence[int]) -> None:
        for letter_id in ids[: max(MAX_AUDITED_RECORDS - self._changed, 0)]:
            if letter_id in self._upcoming:
                self._descriptions[letter_id] = self._upcoming[letter_id]
        self._changed += len(ids)
        self._first_changed += ids[: MAX_AUDITED_IDS - len(self._first_changed)]

    def _describe_selection(self) -> str:
        count = len(self._selection.ids)
        return f"{count:,} dead letter{'' if count == 1 else 's'} of group {self._group}"

    def _summarize(self) -> str:
        parts = [f"{self._past_tense} {self._changed:,} of {self._describe_selection()}"]
        if self._gone:
            parts.append(f"another command took {self._gone:,}")
        if self._failed:
            parts.append(f"{self._failed:,} failed again")
        return "; ".join(parts)


class _RetryAction(_DeadLetterAction):
    """A retry, which leaves out the dead letters that are or may be superseded.

    `preview` returns NEEDS_ATTENTION if that leaves none. `include_superseded` retries them too.
    """

    _verb = "retry"

    def __init__(
        self,
        coordinator: Coordinator,
        events: Kafka,
        group: str,
        ids: Sequence[int] | None,
        *,
        include_superseded: bool = False,
    ) -> None:
        super().__init__(coordinator, events, group, ids)
        self._include_superseded = include_superseded
        self._left_out = 0
        """The dead letters that the preview has left out of the selection."""

    async def preview(self) -> Verdict:
        code, change = await super().preview()
        if code:
            return code, change
        states = await self._letters.supersession.preview(self._selection.ids)
        others = [letter_id for letter_id, state in states.items() if not state.needs_choice]
        count = len(states) - len(others)
        if not count:
            return code, change
        if self._include_superseded:
            return code, f"{change}, including {_describe_superseded(count)}"
        self._left_out = count
        self._selection = await self._letters.select(others)
        if not self._selection.ids:
            return ExitCode.NEEDS_ATTENTION, (
                f"nothing is left to retry in group {self._group} without "
                f"{_describe_superseded(count)}. Fix: {_SUPERSEDED_FIX}"
            )
        return code, f"{self._describe_change()}, and leave out {_describe_superseded(count)}"

    async def apply(self, progress: Progress) -> Verdict:
        code, message = await self._retry(progress)
        if count := self._count_superseded():
            message += f"; left out {_describe_superseded(count)}: {_SUPERSEDED_FIX}"
            return code or ExitCode.PENDING, message
        return code, message

    async def _retry(self, progress: Progress) -> Verdict:
        return await super().apply(progress)

    def _count_superseded(self) -> int:
        return self._left_out + self._superseded

    def to_json(self) -> dict[str, Any]:
        return super().to_json() | {"superseded": self._count_superseded()}


class RetryDeadLetters(_RetryAction):
    """Runs the group's declared handler on dead letters, oldest first."""

    _past_tense = "handled"

    def __init__(
        self,
        coordinator: Coordinator,
        events: Kafka,
        group: str,
        ids: Sequence[int] | None,
        *,
        include_superseded: bool = False,
    ) -> None:
        super().__init__(coordinator, events, group, ids, include_superseded=include_superseded)
        declared = _find_declared(coordinator, events, group)
        self._runner = declared.consumer._handlers
        self._handler = declared.handler
        # Or the first saga that the handler starts would turn this process into a worker.
        disable_sagas(coordinator)

    async def apply(self, progress: Progress) -> Verdict:
        try:
            return await super().apply(progress)
        finally:
            self._runner.release_threads()

    async def _apply_from(self, index: int) -> None:
        letter_id = self._selection.ids[index]
        outcome = await self._letters.retry(
            letter_id, self._runner, self._handler, include_superseded=self._include_superseded
        )
        match outcome:
            case DeadLetterOutcome.HANDLED:
                self._count_changed([letter_id])
            case DeadLetterOutcome.FAILED:
                self._failed += 1
            case DeadLetterOutcome.SUPERSEDED:
                self._superseded += 1
            case DeadLetterOutcome.GONE:
                self._gone += 1


class RequestRetry(_RetryAction):
    """Asks the group's running members to retry the dead letters with `ids`, or all for None.

    It needs no handler. `preview` returns NOT_FOUND like the other actions, and NEEDS_ATTENTION
    with the fix if the table of requests is missing or not granted. If no member can perform the
    retry now, both steps say why but return OK, because the request waits for one.

    `apply` returns OK when the requests are stored, without waiting for their results: see
    `read_retry_states`. It leaves a waiting request as it is, and renews one that has failed.
    `to_json` has `requested`, which counts both kinds, and `obstacle`.
    """

    _past_tense = "requested the retry of"
    _obstacle = ""

    async def preview(self) -> Verdict:
        code, change = await super().preview()
        if code:
            return code, change
        if refusal := await find_table_obstacle(self._events):
            return ExitCode.NEEDS_ATTENTION, refusal
        topics = self._selection.topics
        self._obstacle = await find_member_obstacle(self._events, self._group, topics)
        return code, self._add_obstacle(f"ask a running member to {change}")

    async def _retry(self, progress: Progress) -> Verdict:
        code, message = await super()._retry(progress)
        return code, message if code else self._add_obstacle(message)

    async def _apply_from(self, index: int) -> None:
        page = self._selection.ids[index : index + PAGE_ROWS]
        requested = await self._letters.requests.add(
            page, include_superseded=self._include_superseded
        )
        self._count_changed(requested)
        self._gone += len(page) - len(requested)

    def to_json(self) -> dict[str, Any]:
        counts = {"requested": self._changed, "done": 0}
        return super().to_json() | counts | {"obstacle": self._obstacle}

    def _add_obstacle(self, message: str) -> str:
        return f"{message} (it may wait, because {self._obstacle})" if self._obstacle else message


class AwaitRequestedRetry(RequestRetry):
    """Requests the retries, and waits for their results as long as the members make progress."""

    def __init__(
        self,
        coordinator: Coordinator,
        events: Kafka,
        group: str,
        ids: Sequence[int] | None,
        *,
        include_superseded: bool = False,
    ) -> None:
        super().__init__(coordinator, events, group, ids, include_superseded=include_superseded)
        self._results: Counter[RetryState | None] = Counter()
        """The number of finished requests by state. None means that a command took the letter."""

    def _count_superseded(self) -> int:
        return self._left_out + self._results[RetryState.SKIPPED]

    async def _retry(self, progress: Progress) -> Verdict:
        code, message = await super()._retry(progress)
        if code:
            return code, message
        try:
            await self._await_results(progress)
        except TransactionError as error:
            return ExitCode.FAILED, (
                f"{self._summarize()}, then could not read the results: {one_line(error)}. "
                "The requests remain"
            )
        return self._judge_results()

    async def _await_results(self, progress: Progress) -> None:
        clock = asyncio.get_running_loop().time
        pending = list(self._selection.ids)
        total = len(pending)
        deadline = clock() + (OBSTACLE_PATIENCE if self._obstacle else RESULT_PATIENCE)
        read_all_at = deadline
        self._obstacle = ""
        while pending:
            progress(total - len(pending), total)
            now = clock()
            count = PAGE_ROWS  # members begin with the oldest, so the others change less often
            if now >= min(deadline, read_all_at):
                count = len(pending)
                read_all_at = now + RESULT_PATIENCE
            waiting = await self._count_finished(pending[:count])
            if len(waiting) < min(count, len(pending)):
                deadline = clock() + RESULT_PATIENCE
            elif now >= deadline:
                self._obstacle = (await summarize_retries(self._events, self._group)).obstacle
                return
            pending[:count] = waiting
            if waiting:
                await asyncio.sleep(RESULT_INTERVAL)

    async def _count_finished(self, ids: Sequence[int]) -> list[int]:
        """Count the results of these requests, and return the ids of those that are waiting."""
        waiting = []
        for start in range(0, len(ids), PAGE_ROWS):
            page = ids[start : start + PAGE_ROWS]
            states = await read_retry_states(self._events, self._group, page)
            for letter_id in page:
                if (state := states.get(letter_id)) is RetryState.WAITING:
                    waiting.append(letter_id)
                else:
                    self._results[state] += 1
        return waiting

    def _judge_results(self) -> Verdict:
        counts = self.to_json()
        parts = [f"the members handled {counts['done']:,} of {self._describe_selection()}"]
        if counts["gone"]:
            parts.append(f"another command took {counts['gone']:,}")
        if counts["failed"]:
            listing = _format_listing_command(self._group)
            parts.append(f"{counts['failed']:,} failed again: {listing} shows the errors")
        if counts["waiting"]:
            cause = f", because {self._obstacle}" if self._obstacle else " for a member"
            parts.append(f"{counts['waiting']:,} still waiting{cause}")
        code = ExitCode.PENDING if counts["failed"] or counts["waiting"] else ExitCode.OK
        return code, "; ".join(parts)

    def to_json(self) -> dict[str, Any]:
        gone = max(self._results[None], self._gone)
        done = self._results[RetryState.HANDLED]
        failed = self._results[RetryState.FAILED]
        skipped = self._results[RetryState.SKIPPED]
        waiting = self._changed + self._gone - gone - done - failed - skipped
        counts = {"done": done, "failed": failed, "gone": gone, "waiting": waiting}
        return super().to_json() | counts


class DiscardDeadLetters(_DeadLetterAction):
    """Deletes dead letters without handling them."""

    _verb = "discard"
    _past_tense = "discarded"

    async def _apply_from(self, index: int) -> None:
        page = self._selection.ids[index : index + PAGE_ROWS]
        deleted = await self._letters.discard(page)
        self._count_changed(deleted)
        self._gone += len(page) - len(deleted)


class RemoveGroup(GroupAction):
    """Deletes the position rows of a group that has neither members nor dead letters."""

    def __init__(self, coordinator: Coordinator, events: Kafka, group: str) -> None:
        self._group = group
        self._removal: GroupRemoval | TopicRemoval = GroupRemoval(
            coordinator, events, _open_database(coordinator, events), group
        )
        self._positions: GroupPositions = {}
        self._is_removed = False

    async def preview(self) -> Verdict:
        self._positions = await self._removal.read_positions()
        if not self._positions:
            return ExitCode.NOT_FOUND, (
                f"group {self._group} has no positions: "
                f"`{format_command('consumers', 'list')}` shows the groups"
            )
        if obstacle := await self._removal.find_obstacle():
            return self._refuse(obstacle)
        positions = join_names(self._describe_positions())
        return ExitCode.OK, f"remove group {self._group}, which stopped in {positions}"

    async def apply(self, progress: Progress) -> Verdict:
        if obstacle := await self._removal.find_obstacle():
            return self._refuse(obstacle)
        try:
            await self._removal.apply(self._positions)
        except PositionChanged as error:
            return self._refuse(f"{one_line(error)}: check that it is retired, and try again")
        self._is_removed = True
        return ExitCode.OK, self._describe_removal()

    def _describe_removal(self) -> str:
        return (
            f"removed group {self._group}. Until its offsets in Kafka expire, it can continue there"
        )

    def to_json(self) -> dict[str, Any]:
        positions = [
            {"topic": topic, "partition": number, "offset": position.offset}
            for (topic, number), position in self._positions.items()
        ]
        return {"positions": positions, "removed": self._is_removed}

    def list_affected(self) -> Sequence[str]:
        return self._describe_positions() if self._is_removed else ()

    def _describe_positions(self) -> list[str]:
        return [
            f"{topic}/{number} at offset {position.offset}"
            for (topic, number), position in self._positions.items()
        ]

    def _refuse(self, reason: str) -> Verdict:
        return ExitCode.NEEDS_ATTENTION, f"group {self._group} cannot be removed, because {reason}"


class RemoveTopic(RemoveGroup):
    """Stops monitoring a topic to which no member of a group subscribes."""

    def __init__(self, coordinator: Coordinator, events: Kafka, group: str, topic: str) -> None:
        super().__init__(coordinator, events, group)
        database = _open_database(coordinator, events)
        self._removal = TopicRemoval(coordinator, events, database, group, topic)
        self._topic = topic

    async def preview(self) -> Verdict:
        self._positions = await self._removal.read_positions()
        if not self._positions:
            return ExitCode.NOT_FOUND, (
                f"group {self._group} has no topic {self._topic}: "
                f"`{format_group_command('show', self._group)}` shows its topics"
            )
        if obstacle := await self._removal.find_obstacle():
            return self._refuse(obstacle)
        return ExitCode.OK, (
            f"remove topic {self._topic} from group {self._group}, which stopped in "
            f"{join_names(self._describe_positions())}"
        )

    def to_json(self) -> dict[str, Any]:
        return {"topic": self._topic, **super().to_json()}

    def _describe_removal(self) -> str:
        return (
            f"removed topic {self._topic} from group {self._group}, and kept any dead letters. If "
            "the group reads the topic again, it continues where it stopped"
        )

    def _refuse(self, reason: str) -> Verdict:
        return ExitCode.NEEDS_ATTENTION, (
            f"topic {self._topic} cannot be removed from group {self._group}, because {reason}"
        )


def open_dead_letters(coordinator: Coordinator, events: Kafka, group: str) -> DeadLetters:
    """Return access to a group's dead letters, without needing its handler."""
    return DeadLetters(_open_database(coordinator, events), events, group)


def describe_missing_letters(group: str, ids: Sequence[int]) -> str:
    """Return the message for ids that a group's dead letters do not have."""
    listed = join_names([str(letter_id) for letter_id in ids])
    return f"group {group} has no dead letter {listed}: {_format_listing_command(group)} lists them"


def _open_database(coordinator: Coordinator, events: Kafka) -> ConsumerDatabase:
    assert events._outbox is not None
    return ConsumerDatabase(coordinator, events._outbox)


def _find_declared(coordinator: Coordinator, events: Kafka, group: str) -> DeclaredConsumer:
    for declared in list_declared(coordinator):
        if declared.events is events and declared.group == group:
            return declared
    raise ConfigurationError(
        f"a retry needs the handler of group {group}: declare it with @{events.name}.consumer, and "
        "name the coordinator in a module that imports it, as in --app shop:coordinator. "
        "Without --app, a running member performs the retry"
    )


def _format_listing_command(group: str) -> str:
    return f"`{format_command('consumers', 'dead-letters', group)}`"


def _describe_superseded(count: int) -> str:
    return f"{count:,} that {'is' if count == 1 else 'are'} or may be superseded"


def _join_counts(counts: Counter[str]) -> str:
    if len(counts) == 1:
        return next(iter(counts))
    return join_names([f"{name} ({count:,})" for name, count in counts.most_common()])
