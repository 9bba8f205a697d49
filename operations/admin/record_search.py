"""Search the outboxes' databases for the dead letters and waiting rows that have a key.

A database that fails or is slow leaves a gap in the result, so that the rest of a search works.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Collection, Iterable
from contextlib import suppress
from typing import TYPE_CHECKING, NamedTuple
from urllib.parse import urlencode

from syncpoint.coordinator.coordinator import Coordinator
from syncpoint.coordinator.errors import TransactionError, one_line
from syncpoint.coordinator.time_format import format_age

from .due import get_outbox

if TYPE_CHECKING:
    from syncpoint.participants.kafka.outbox.outbox import Outbox

MAX_RECORDS = 10
"""The matches that are listed from each table of an outbox."""
SEARCH_TIMEOUT = 5.0
_OUTBOX_PAGE = "/participants"


class RecordMatch(NamedTuple):
    """A dead letter or an outbox row. The fields are those of `SearchMatch`."""

    kind: str
    id: str
    summary: str
    page: str
    created_ms: int


async def find_records(
    coordinator: Coordinator, spellings: Iterable[str]
) -> tuple[list[RecordMatch], list[str]]:
    """Return the records whose key is one of `spellings`, and what could not be searched."""
    outboxes = [get_outbox(each) for each in coordinator.participants]
    if not any(outboxes):
        return [], []

    from syncpoint.participants.kafka.diagnostics.key_search import encode_keys  # needs aiokafka

    keys = encode_keys(spellings)
    searches = [_OutboxSearch(coordinator, outbox, keys) for outbox in outboxes if outbox]
    await asyncio.gather(*(search.run() for search in searches))
    matches = [match for search in searches for match in (*search.letters, *search.rows)]
    return matches, sorted(gap for search in searches for gap in search.gaps)


class _OutboxSearch:
    """The search of one outbox's tables."""

    def __init__(self, coordinator: Coordinator, outbox: Outbox, keys: Collection[bytes]) -> None:
        self.letters: list[RecordMatch] = []
        self.rows: list[RecordMatch] = []
        self.gaps: list[str] = []
        self._log = coordinator._require_engine().log
        self._outbox = outbox
        self._keys = keys
        self._deadline = asyncio.get_running_loop().time() + SEARCH_TIMEOUT

    async def run(self) -> None:
        await asyncio.gather(
            self._try_search("dead letters", self._find_dead_letters),
            self._try_search("outbox rows", self._find_rows),
        )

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

    async def _find_dead_letters(self) -> None:
        from syncpoint.participants.kafka.diagnostics.key_search import find_dead_letters

        async with asyncio.timeout_at(self._deadline):
            found = await find_dead_letters(
                self._outbox, self._keys, MAX_RECORDS + 1, SEARCH_TIMEOUT
            )
        self._note_omissions(len(found), "newest", "dead letters")
        for letter in found[:MAX_RECORDS]:
            name = f"{self._outbox.name}/{letter.group}"
            summary = f"topic {letter.topic}, failed with {letter.error_type}"
            page = f"/consumers/dead-letter?{urlencode({'name': name, 'id': letter.id})}"
            self.letters.append(
                RecordMatch("dead letter", f"{name}/{letter.id}", summary, page, letter.created_ms)
            )

    async def _find_rows(self) -> None:
        from syncpoint.participants.kafka.diagnostics.key_search import find_outbox_rows

        async with asyncio.timeout_at(self._deadline):
            found = await find_outbox_rows(
                self._outbox, self._keys, MAX_RECORDS + 1, SEARCH_TIMEOUT
            )
        self._note_omissions(len(found), "oldest", "outbox rows")
        explanations: dict[str, tuple[str, str]] = {}
        for row in found[:MAX_RECORDS]:
            if row.topic not in explanations:
                explanations[row.topic] = await self._explain_wait(row.id)
            reason, page = explanations[row.topic]
            summary = f"topic {row.topic}, not published for {format_age(row.seconds)}{reason}"
            id = f"{self._outbox.name}/{row.id}"
            self.rows.append(RecordMatch("outbox row", id, summary, page, row.created_ms))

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

    def _note_omissions(self, count: int, order: str, noun: str) -> None:
        if count > MAX_RECORDS:
            self.gaps.append(
                f"Only the {order} {MAX_RECORDS} {noun} of {self._outbox.name} with this key are "
                "listed."
            )
