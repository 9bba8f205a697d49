"""Find sagas by a part of their id, or of a value in their arguments.

The client scans the start records, because a log can neither decrypt nor mask them. A candidate
counts only if its arguments also match as an operator sees them. That takes its journal, since an
argument is masked if, for example, a step receives it as a password.

A result must not depend on a masked value. So a scan is limited by a number of sagas, not by
candidates, bytes or time. It also skips values that are secret by name or type before it compares
anything: a faster test of the raw bytes would let the response time confirm a guess.
"""

from __future__ import annotations

import asyncio
import re
import unicodedata
from collections.abc import AsyncGenerator
from contextlib import aclosing, suppress
from functools import lru_cache
from typing import Any
from uuid import UUID

import msgspec

from syncpoint.coordinator.errors import PayloadCodecError, ProtocolError
from syncpoint.coordinator.log.journal import (
    Journal,
    RunSearch,
    SagaRun,
    ScannedStart,
    id_to_number,
)
from syncpoint.coordinator.model import RunId
from syncpoint.coordinator.passwords import VALUE_MASK, is_secret, iter_items
from syncpoint.coordinator.runtime.payloads import is_encoded
from syncpoint.coordinator.values.stored import to_plain

from ..core.timeline import mask_timeline, read_timeline
from . import codec, store
from .relatives import is_generated

BATCH_SIZE = 500
MAX_SAGAS_PER_REQUEST = 200_000
"""The sagas after which a search of the daemon or of `syncpoint find` stops."""

_SEPARATOR = "\0"
_IGNORED = re.compile("[\u0300-\u036f\u00ad\u200b\u2060\ufeff]")
"""Accents and invisible characters."""
_EQUIVALENTS = {"\u2018": "'", "\u2019": "'", "\u201c": '"', "\u201d": '"', "\u0131": "i"}
_QUOTED = re.compile(r"""(["'`]) ?(\S.*?) ?\1""")
_DECIMAL = re.compile(r"-?[0-9]+\.[0-9]+")


class TextSearch:
    """A search for text as it was typed. With `ids_only`, arguments are not read."""

    def __init__(self, typed: str, *, ids_only: bool = False) -> None:
        text = " ".join(_normalize(typed).split())
        self._text = quoted[2] if (quoted := _QUOTED.fullmatch(text)) else text
        self._ids_only = ids_only
        self._numbers: set[str] = set()
        """The stored forms of an amount that was typed with trailing zeros."""
        if _DECIMAL.fullmatch(self._text):
            number = self._text.rstrip("0")
            self._numbers = {number.removesuffix("."), f"{number}0"}

    async def iter_candidates(
        self, journal: Journal, search: RunSearch, coverage: SearchCoverage
    ) -> AsyncGenerator[list[int], None]:
        """Yield the runs that may match, in order and in batches that are not empty."""
        async with aclosing(_iter_batches(journal, search, coverage)) as batches:
            async for starts in batches:
                if search.runs:
                    starts = [start for start in starts if start.run in search.runs]
                if search.prefix or search.definition or search.in_body:
                    starts = [
                        start
                        for start in starts
                        if search.matches_start(start.saga, start.definition, start.body)
                    ]
                if runs := [start.run for start in starts if self._may_match(start, coverage)]:
                    yield runs
                await asyncio.sleep(0)  # let other tasks run, including a log's read-ahead

    async def matches(self, journal: Journal, run: SagaRun) -> bool:
        """Test a candidate's id and masked arguments. Raises `LogUnavailable`."""
        start = run.start
        if self._is_in_id(start.saga, id_to_number(start.run)):
            return True
        entries = []
        try:
            arguments = codec.decode_start(start.body, run=start.run).arguments
            with suppress(PayloadCodecError):  # it started before its service had a codec
                entries = await store.read_entries(journal, start.run)
            timeline = read_timeline(entries)
            mask_timeline(timeline, entries, arguments)
        except (ValueError, ProtocolError):  # the arguments of an unreadable saga are not shown
            return False
        return self._is_in(timeline.arguments)

    def _may_match(self, start: ScannedStart, coverage: SearchCoverage) -> bool:
        if start.definition == codec.DELIVERY_FUNCTION:
            return False
        if self._is_in_id(start.saga, start.run):
            return True
        if self._ids_only:
            return False
        if is_encoded(start.body):
            coverage.has_encoded_arguments = True
            return False
        try:
            return self._is_in(to_plain(codec.peek_arguments(start.body)))
        except (ValueError, RecursionError):
            return False

    def _is_in_id(self, saga: str, run: int) -> bool:
        """Test an id unless it is generated, as its random digits would match many numbers."""
        return self._is_in_text(saga) and not is_generated(saga, str(UUID(int=run)))

    def _is_in(self, arguments: Any) -> bool:
        values = _list_values(arguments)
        if self._is_in_text(_SEPARATOR.join(values).replace(VALUE_MASK, _SEPARATOR)):
            return _SEPARATOR not in self._text
        return bool(self._numbers) and not self._numbers.isdisjoint(values)

    def _is_in_text(self, text: str) -> bool:
        text = text.lower() if text.isascii() else _normalize(text)
        return self._text in (" ".join(text.split()) if " " in self._text else text)


class SearchCoverage(msgspec.Struct):
    """What a listing could not search. The listing fills it in as it proceeds.

    Attributes:
        max_sagas: The number of sagas after which a search for text stops, if any.
        stopped_after: The last run that was searched, if others remain.
        has_encoded_arguments: The arguments of some saga could not be decoded.
        encoded_failures: The sagas whose failing step and error could not be decoded.
    """

    max_sagas: int | None = None
    stopped_after: RunId | None = None
    has_encoded_arguments: bool = False
    encoded_failures: int = 0

    @classmethod
    def for_request(cls) -> SearchCoverage:
        """Return the coverage of a search that must respond soon."""
        return cls(MAX_SAGAS_PER_REQUEST)

    def describe_gaps(self) -> list[str]:
        """Return a sentence for each reason why matches may be missing."""
        fix = "set payload_codec to the codec of the service."
        gaps = []
        if self.has_encoded_arguments:
            gaps.append(f"The arguments of some sagas are encrypted and were not searched: {fix}")
        if count := self.encoded_failures:
            gaps.append(
                f"{count:,} saga{'s' * (count > 1)} could not be decoded and may match: {fix}"
            )
        if self.stopped_after:
            gaps.append(f"The search stopped early, after {self.max_sagas:,} sagas.")
        return gaps


async def _iter_batches(
    journal: Journal, search: RunSearch, coverage: SearchCoverage
) -> AsyncGenerator[list[ScannedStart], None]:
    """Yield batches of a fixed size. Those of a log depend on the lengths of secrets."""
    batch: list[ScannedStart] = []
    count = 0
    async with aclosing(journal.scan_starts(search)) as pages:
        async for page in pages:
            for start in page:
                if count == coverage.max_sagas:
                    yield batch
                    coverage.stopped_after = RunId(str(UUID(int=batch[-1].run)))
                    return
                if len(batch) == BATCH_SIZE:
                    yield batch
                    batch = []
                batch.append(start)
                count += 1
    yield batch


def _normalize(text: str) -> str:
    """Remove differences of case, accents, Unicode form and quotation marks."""
    text = _IGNORED.sub("", unicodedata.normalize("NFKD", text))
    for character, equivalent in _EQUIVALENTS.items():
        text = text.replace(character, equivalent)
    return text.casefold()


def _list_values(arguments: Any) -> list[str]:
    """Return the strings and numbers in plain data, except those that are secret by name."""
    values = []
    nodes = [arguments]
    for node in nodes:
        kind = type(node)
        if kind is str:
            values.append(node)
        elif kind is dict and "value" not in node:
            if secret_keys := _find_secret_keys(*node):
                for key, item in node.items():
                    if key not in secret_keys or not (type(item) is str or is_secret(key, item)):
                        nodes.append(item)
            else:
                nodes += node.values()
        elif kind is int or kind is float:
            values.append(str(node))
        elif kind is list and len(node) != 2:
            nodes += node
        elif kind is dict or kind is list:  # one item may name another, which is slower to test
            nodes += [item for _, item, is_named in iter_items(node) if not is_named]
    return values


@lru_cache(maxsize=1024)
def _find_secret_keys(*keys: str) -> frozenset[str]:
    """Return the keys under which a string is secret."""
    return frozenset(filter(is_secret, keys))
