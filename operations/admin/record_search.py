"""Search the outboxes' databases for dead letters and waiting rows.

A database that fails or is slow leaves a gap in the result, so that the rest of a search works.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Collection, Sequence
from contextlib import suppress
from functools import partial
from typing import TYPE_CHECKING, NamedTuple
from urllib.parse import urlencode

from syncpoint.coordinator.coordinator import Coordinator
from syncpoint.coordinator.errors import TransactionError, one_line
from syncpoint.coordinator.time_format import format_age

from .due import get_outbox

if TYPE_CHECKING:
    from syncpoint.participants.kafka.diagnostics.key_search import DeadLetterMatch
    from syncpoint.participants.kafka.outbox.outbox import Outbox

MAX_RECORDS = 10
"""The matches that are listed from each table of an outbox."""
SEARCH_TIMEOUT = 5.0
BY_VALUE = "value"
_OUTBOX_PAGE = "/participants"


class RecordMatch(NamedTuple):
    """A dead letter or an outbox row. The fields are those of `SearchMatch`."""

    kind: str
    id: str
    matched: str
    summary: str
    page: str
    created_ms: int


async def find_records(
    coordinator: Coordinator, spellings: Sequence[str], text: str, *, with_data: bool
) -> tuple[list[RecordMatch], list[str]]:
    """Return the records that match, and what could not be searched.

    One of `spellings` must be a dead letter's error class or group or, `with_data`, a record's key.
    `with_data` also finds the dead letters that have `text` in their value.
    """
    outboxes = [get_outbox(each) for each in coordinator.participants]
    if not any(outboxes):
        return [], []

    from syncpoint.participants.kafka.diagnostics.key_search import encode_keys  # needs aiokafka

    keys = encode_keys(spellings if with_data else ())
    searches = [
        _OutboxSearch(coordinator, outbox, keys, spellings) for outbox in outboxes if outbox
    ]
    await asyncio.gather(*(search.run(text, with_data=with_data) for search in searches))
    matches = [match for search in searches for match in (*search.letters, *search.rows)]
    return matches, sorted(gap for search in searches for gap in search.gaps)


class _OutboxSearch:
    """The search of one outbox's tables."""

    def __init__(
        self,
        coordinator: Coordinator,
        outbox: Outbox,
        keys: Collection[bytes],
        names: Collection[str],
    ) -> None:
        self.letters: list[RecordMatch] = []
        self.rows: list[RecordMatch] = []
        self.gaps: list[str] = []
        self._log = coordinator._require_engine().log
        self._outbox = outbox
        self._keys = keys
        self._names = names
        self._deadline = asyncio.get_running_loop().time() + SEARCH_TIMEOUT

    async def run(self, text: str, *, with_data: bool) -> None:
        find_letters = partial(self._find_dead_letters, text if with_data else "")
        searches = [self._try_search("dead letters", find_letters)]
        if with_data:
            searches.append(self._try_search("outbox rows", self._find_rows))
        await asyncio.gather(*searches)

    async def _try_search(self, noun: str, search: Callable[[], Awaitable[None]]) -> None:
        try:
            await search()
        except TransactionError as error:
            problem = one_line(error)
        except TimeoutError:
            problem = f"{self._outbox.database_name} gave no result within {SEARCH_TIMEOUT:g} s."
        except Exception as error:  # its message may hold a secret
            problem = f"unexpected {type(error).__name__}."
        else:
            return
        self.gaps.append(f"The {noun} of {self._outbox.name} were not searched: {problem}")

    async def _find_dead_letters(self, text: str) -> None:
        from syncpoint.participants.kafka.diagnostics.key_search import find_dead_letters

        async with asyncio.timeout_at(self._deadline):
            found = await find_dead_letters(
                self._outbox, self._keys, self._names, MAX_RECORDS + 1, SEARCH_TIMEOUT
            )
        self._add_letters(found)
        if text:
            await self._find_values(text)

    async def _find_values(self, text: str) -> None:
        from syncpoint.participants.kafka.consumer.value_search import ValueSearch

        search = ValueSearch(self._outbox, text)
        name = self._outbox.name
        try:
            async with asyncio.timeout_at(self._deadline):
                await search.run(MAX_RECORDS + 1, SEARCH_TIMEOUT)
        except TimeoutError:
            self.gaps.append(
                f"The search in the values of the dead letters of {name} stopped after "
                f"{SEARCH_TIMEOUT:g} s, and covers the newest {search.scanned:,}."
            )
        else:
            if not search.is_complete and len(search.matches) <= MAX_RECORDS:
                self.gaps.append(
                    f"Only the newest {search.scanned:,} dead letters of {name} were searched by "
                    "value."
                )
        if search.too_large:
            self.gaps.append(
                f"Dead letters of {name} that are too large to mask were not searched by value: "
                f"{search.too_large:,}."
            )
        self._add_letters(search.matches)

    def _add_letters(self, found: Sequence[DeadLetterMatch]) -> None:
        if found:
            self._note_omissions(len(found), "newest", "dead letters", found[-1].matched)
        known = {match.id for match in self.letters}
        for letter in found[:MAX_RECORDS]:
            name = f"{self._outbox.name}/{letter.group}"
            summary = f"topic {letter.topic}, failed with {letter.error_type}"
            page = f"/consumers/dead-letter?{urlencode({'name': name, 'id': letter.id})}"
            if (id := f"{name}/{letter.id}") not in known:
                self.letters.append(
                    RecordMatch("dead letter", id, letter.matched, summary, page, letter.created_ms)
                )

    async def _find_rows(self) -> None:
        from syncpoint.participants.kafka.diagnostics.key_search import find_outbox_rows

        async with asyncio.timeout_at(self._deadline):
            found = await find_outbox_rows(
                self._outbox, self._keys, MAX_RECORDS + 1, SEARCH_TIMEOUT
            )
        self._note_omissions(len(found), "oldest", "outbox rows", "key")
        explanations: dict[str, tuple[str, str]] = {}
        for row in found[:MAX_RECORDS]:
            if row.topic not in explanations:
                explanations[row.topic] = await self._explain_wait(row.id)
            reason, page = explanations[row.topic]
            summary = f"topic {row.topic}, not published for {format_age(row.seconds)}{reason}"
            id = f"{self._outbox.name}/{row.id}"
            self.rows.append(RecordMatch("outbox row", id, "key", summary, page, row.created_ms))

    async def _explain_wait(self, row_id: int) -> tuple[str, str]:
        """Return the known reason for a row's wait or "", and the page that says more."""
        from syncpoint.participants.kafka.diagnostics.key_search import find_first_of_topic
        from syncpoint.participants.kafka.relay.waits import find_invisible_commits, inspect_rows

        with suppress(TransactionError, TimeoutError):  # the match does not depend on the reason
            async with asyncio.timeout_at(self._deadline):
                ids = await find_first_of_topic(self._outbox, row_id, SEARCH_TIMEOUT)
                rows, writers = await inspect_rows(self._outbox, ids)
                for row in rows:
                    if row.problem:
                        return f"; row {row.id} blocks the topic: {row.problem}", _OUTBOX_PAGE
                for wait in (writers or await find_invisible_commits(self._log, rows)).values():
                    page = f"/transactions/{wait.id}" if wait.id else _OUTBOX_PAGE
                    return f"; the topic waits for {wait.description}", page
        return "", _OUTBOX_PAGE

    def _note_omissions(self, count: int, order: str, noun: str, field: str) -> None:
        if count > MAX_RECORDS:
            matched = "text in their value" if field == BY_VALUE else field
            self.gaps.append(
                f"Only the {order} {MAX_RECORDS} {noun} of {self._outbox.name} with this {matched} "
                "are listed."
            )
