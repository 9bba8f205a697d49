"""Group the dead letters of a consumer group by error class and place, for all clients.

The table has no column for the place, so the daemon reads each traceback when a client first
asks, and keeps its digest. A later refresh compares row versions, and reads only the tracebacks
that are new. Nothing is read while no client asks.
"""

from __future__ import annotations

import asyncio
import sys
from collections import Counter
from collections.abc import Awaitable, Callable, Hashable, Sequence
from typing import TYPE_CHECKING, Any, NamedTuple

import msgspec

from syncpoint.coordinator.engine.statistics.consumers import GroupStatus
from syncpoint.coordinator.errors import TransactionError
from syncpoint.coordinator.runtime.payloads import Payloads
from syncpoint.coordinator.runtime.scheduling import stop_tasks

from ...admin.due import READ_TIMEOUT

if TYPE_CHECKING:
    from syncpoint.participants.kafka import Kafka

MAX_GROUPED = 200_000
"""Only this many of the oldest dead letters are grouped, which bounds the memory."""
MAX_ERROR_GROUPS = 20
VERSION_PAGE_ROWS = 20_000
ERROR_PAGE_ROWS = 1000
ROWS_PER_SECOND = 10_000
"""The rate at which repeated reads may count or compare rows, on average."""
REFRESH_WAIT = 0.5
"""How long a page waits for a refresh, before it shows what is known."""
LATE_RESULT_SECONDS = 2.0
"""How long the result of a slower refresh is current, so that the page's reload gets it."""
UNUSED_SECONDS = 3600.0


class DeadLetterMonitor:
    """The `ErrorIndex` of each group that clients have asked for."""

    def __init__(self, payloads: Payloads) -> None:
        self._payloads = payloads
        self._indexes: dict[str, ErrorIndex] = {}

    def open_index(self, events: Kafka, group: GroupStatus) -> ErrorIndex:
        """Return a group's index, and drop those that are unused."""
        now = asyncio.get_running_loop().time()
        index = self._indexes.get(group.name) or ErrorIndex(events, group.group, self._payloads)
        if group.partitions or group.dead_letters:  # a client can ask for any name
            self._indexes[group.name] = index
        index.used_at = now
        self._indexes = {
            key: each for key, each in self._indexes.items() if now - each.used_at < UNUSED_SECONDS
        }
        return index

    async def stop(self) -> None:
        """Cancel all reads."""
        await stop_tasks([task for index in self._indexes.values() for task in index.list_tasks()])


class ErrorGroup(msgspec.Struct, frozen=True):
    """The dead letters whose error has the same class and `place` in the code.

    `example` is the oldest, and `message` is its message. `error` selects them in a list or an
    action. A reader gets one entry for each class, without `error`, `message` and `place`.
    """

    error_type: str
    count: int
    example: int
    error: str = ""
    message: str = ""
    place: str = ""


class ErrorGroups(msgspec.Struct, frozen=True):
    """The largest groups of equal errors among the oldest `grouped` dead letters.

    `omitted` counts the other groups. `is_pending` is true while the daemon is still reading, and
    `is_limited` if it has grouped as many as it will.
    """

    groups: Sequence[ErrorGroup] = ()
    grouped: int = 0
    omitted: int = 0
    is_pending: bool = False
    is_limited: bool = False


class _IndexEntry(NamedTuple):
    version: int
    error_type: str
    digest: str


class ErrorIndex:
    """The digest of the error of each dead letter of one group, and the group's shared reads."""

    def __init__(self, events: Kafka, group: str, payloads: Payloads) -> None:
        # The import needs aiokafka.
        from syncpoint.participants.kafka.consumer.letter_reader import DeadLetterReader
        from syncpoint.participants.kafka.consumer.supersession import SupersessionSearch

        self.events = events
        self.group = group
        self.payloads = payloads
        self.reader = DeadLetterReader(events, group, payloads)
        self.supersession = SupersessionSearch(events, group)
        self.used_at = 0.0
        self._task: asyncio.Task[None] | None = None
        self._reads: dict[Hashable, asyncio.Task[Any]] = {}
        self._actions = 0
        """Counts the actions, so that a page does not use a read from before the latest."""
        self._entries: dict[int, _IndexEntry] = {}
        self._by_message = ErrorGroups()
        self._by_class = ErrorGroups()
        self._members: dict[str, list[int]] = {}
        self._is_published = False
        self._started_at = 0.0
        self._expires_at = 0.0

    async def share[T](
        self,
        key: Hashable,
        read: Callable[[], Awaitable[T]],
        count_rows: Callable[[T], int] = lambda result: 0,
    ) -> T:
        """Join the read with this key, or start it. It fails if the database hangs.

        A result is used again for a time in proportion to the rows that it has counted.
        """
        key = key, self._actions

        def forget(task: asyncio.Task[T]) -> None:
            if task.cancelled() or task.exception() or not (rows := count_rows(task.result())):
                del self._reads[key]
            else:
                task.get_loop().call_later(rows / ROWS_PER_SECOND, self._reads.pop, key)

        if key not in self._reads:
            self._reads[key] = asyncio.create_task(limit_read(read))
            self._reads[key].add_done_callback(forget)
        result: T = await asyncio.shield(self._reads[key])
        return result

    def list_tasks(self) -> list[asyncio.Task[Any]]:
        """Return the tasks that may be reading."""
        return [task for task in (self._task, *self._reads.values()) if task and not task.done()]

    async def list_groups(self, *, with_messages: bool) -> ErrorGroups:
        """Return the groups as far as they are known, after starting a refresh if one is due."""
        now = asyncio.get_running_loop().time()
        if self._task is None or (self._task.done() and now >= self._expires_at):
            self._task = self._start_refresh()
        task = self._task
        await asyncio.wait([task], timeout=max(self._started_at + REFRESH_WAIT - now, 0))
        if task.done():
            task.result()
        groups = self._by_message if with_messages else self._by_class
        is_limited = groups.grouped >= MAX_GROUPED
        return msgspec.structs.replace(groups, is_pending=not task.done(), is_limited=is_limited)

    def list_members(self, digest: str) -> Sequence[int]:
        """Return the ids of the dead letters with this error, oldest first."""
        return self._members.get(digest, ())

    async def list_ids(self) -> list[int]:
        """Read the ids of the oldest `MAX_GROUPED` dead letters, whatever their errors are."""
        return sorted(await self._read_versions())

    async def read_groups(self) -> ErrorGroups:
        """Return the groups with their messages, after waiting for a refresh."""
        await self.refresh()
        groups = self._by_message
        return msgspec.structs.replace(groups, is_limited=groups.grouped >= MAX_GROUPED)

    async def refresh(self) -> None:
        """Wait for a refresh that begins after this call."""
        earlier = self._task
        if earlier is not None:
            await asyncio.wait([earlier])
        if self._task is None or self._task is earlier:
            self._task = self._start_refresh()
        await asyncio.shield(self._task)

    def expire(self) -> None:
        """Let the next page start a refresh, because an action has changed the table."""
        self._actions += 1
        self._expires_at = 0.0

    def _start_refresh(self) -> asyncio.Task[None]:
        self._started_at = asyncio.get_running_loop().time()
        task = asyncio.create_task(self._read_changes())
        task.add_done_callback(_retrieve_error)
        return task

    async def _read_changes(self) -> None:
        actions = self._actions
        versions = await self._read_versions()
        known = self._entries
        changed = [
            id for id, version in versions.items() if id not in known or known[id][0] != version
        ]
        if outdated := (known.keys() - versions.keys()) | (known.keys() & changed):
            self._is_published = False
        for letter_id in outdated:
            del known[letter_id]
        for start in range(0, len(changed), ERROR_PAGE_ROWS):
            ids = changed[start : start + ERROR_PAGE_ROWS]
            for error in await limit_read(self.reader.read_errors, ids):
                names = sys.intern(error.error_type), sys.intern(error.digest)
                known[error.id] = _IndexEntry(error.version, *names)
            self._is_published = False
            if len(known) > 4 * self._by_message.grouped:  # early results of a long first read
                await self._publish()
        if not self._is_published:
            await self._publish()
        if actions == self._actions:
            now = asyncio.get_running_loop().time()
            interval = len(versions) / ROWS_PER_SECOND
            is_late = now - self._started_at > REFRESH_WAIT
            self._expires_at = now + max(interval, LATE_RESULT_SECONDS if is_late else 0)

    async def _read_versions(self) -> dict[int, int]:
        versions: dict[int, int] = {}
        after = 0
        while limit := min(VERSION_PAGE_ROWS, MAX_GROUPED - len(versions)):
            page = await limit_read(self.reader.list_versions, after, limit)
            versions |= page
            if len(page) < limit:
                break
            after = max(page)
        return versions

    async def _publish(self) -> None:
        """Count the entries, and read the messages of the largest groups."""
        entries = self._entries
        members, classes = await asyncio.to_thread(_group_entries, entries)
        largest = Counter({digest: len(ids) for digest, ids in members.items()})
        examples = {
            digest: members[digest][0] for digest, _ in largest.most_common(MAX_ERROR_GROUPS)
        }
        errors = await limit_read(self.reader.read_errors, list(examples.values()))
        texts = {group.error: (group.message, group.place) for group in self._by_message.groups}
        texts |= {error.digest: (error.message, error.place) for error in errors}
        groups = [
            ErrorGroup(entries[id].error_type, largest[digest], id, digest, *texts.get(digest, ()))
            for digest, id in examples.items()
        ]
        self._members = members
        self._by_message = ErrorGroups(groups, len(entries), len(members) - len(groups))
        shown = classes[:MAX_ERROR_GROUPS]
        self._by_class = ErrorGroups(shown, len(entries), len(classes) - len(shown))
        self._is_published = True


async def limit_read[T](read: Callable[..., Awaitable[T]], *arguments: object) -> T:
    """Return the result of a read, or raise `TransactionError` if the database hangs."""
    try:
        async with asyncio.timeout(READ_TIMEOUT):
            return await read(*arguments)
    except TimeoutError:
        raise TransactionError(
            f"the outbox's database did not respond within {READ_TIMEOUT:g} s"
        ) from None


def _group_entries(
    entries: dict[int, _IndexEntry],
) -> tuple[dict[str, list[int]], list[ErrorGroup]]:
    """Return the ids by digest, and a group for each class, the largest first."""
    members: dict[str, list[int]] = {}
    classes: dict[str, list[int]] = {}
    for letter_id in sorted(entries):
        entry = entries[letter_id]
        members.setdefault(entry.digest, []).append(letter_id)
        classes.setdefault(entry.error_type, []).append(letter_id)
    groups = [ErrorGroup(name, len(ids), ids[0]) for name, ids in classes.items()]
    return members, sorted(groups, key=lambda group: -group.count)


def _retrieve_error(task: asyncio.Task[Any]) -> None:
    """Keep asyncio from logging the failure of a read whose clients have left."""
    if not task.cancelled():
        task.exception()
