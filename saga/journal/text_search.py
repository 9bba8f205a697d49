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
from collections.abc import AsyncGenerator, Iterator
from contextlib import aclosing, suppress
from itertools import chain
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
from syncpoint.coordinator.passwords import VALUE_MASK, is_secret, iter_items, mask_in_text
from syncpoint.coordinator.runtime.payloads import is_encoded
from syncpoint.coordinator.values.stored import parse, to_plain

from ..core.timeline import mask_timeline, read_timeline
from . import codec, store
from .envelopes import without_payload_codec
from .relatives import is_generated

BATCH_SIZE = 500
GROUP_BYTES = 32 * 1024
"""The size of the start records that are tested together, before other tasks may run."""
MAX_SAGAS_PER_REQUEST = 200_000
"""The sagas after which a search of the daemon or of `syncpoint find` stops."""

_SEPARATOR = "\0"
_IGNORED = re.compile("[\u0300-\u036f\u00ad\u200b\u2060\ufeff]")
"""Accents and invisible characters."""
_EQUIVALENTS = {"\u2018": "'", "\u2019": "'", "\u201c": '"', "\u201d": '"', "\u0131": "i"}
_QUOTED = re.compile(r"""(["'`]) ?(\S.*?) ?\1""")
_NEEDS_CONVERSION = re.compile(rb'\$(?!unset"|secret")[a-z]')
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
    ) -> AsyncGenerator[list[int]]:
        """Yield the runs that may match, in order and in batches that are not empty."""
        if self._ids_only:
            journal = without_payload_codec(journal)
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
                runs = []
                for group in _iter_groups(starts):
                    runs += self._select(group, coverage)
                    await asyncio.sleep(0)  # let other tasks run, including a log's read-ahead
                if runs:
                    yield runs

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
        except ValueError, ProtocolError:  # the arguments of an unreadable saga are not shown
            return False
        return self._is_in(timeline.arguments)

    def _select(self, starts: list[ScannedStart], coverage: SearchCoverage) -> list[int]:
        """Return the runs that may match. Most groups have none, which a single test shows."""
        starts = [start for start in starts if start.definition != codec.DELIVERY_FUNCTION]
        runs = set()
        if self._is_in_text(_SEPARATOR.join([start.saga for start in starts])):
            runs = {start.run for start in starts if self._is_in_id(start.saga, start.run)}
        arguments = {}
        for start in () if self._ids_only else starts:
            if is_encoded(start.body):
                coverage.has_encoded_arguments |= start.run not in runs
                continue
            try:
                arguments[start.run] = _read_arguments(start.body)
            except ValueError, RecursionError:
                continue
        if self._is_in(*arguments.values()):
            runs.update(run for run, value in arguments.items() if self._is_in(value))
        return [start.run for start in starts if start.run in runs]

    def _is_in_id(self, saga: str, run: int) -> bool:
        """Test an id unless it is generated, as its random digits would match many numbers."""
        return self._is_in_text(saga) and not is_generated(saga, str(UUID(int=run)))

    def _is_in(self, *arguments: Any) -> bool:
        values = _list_values(list(arguments))
        text = _SEPARATOR.join(values)
        if _may_embed_secret(text):
            text = _SEPARATOR.join(
                mask_in_text(value, VALUE_MASK) if _may_embed_secret(value) else value
                for value in set(values)
            )
        if self._is_in_text(text.replace(VALUE_MASK, _SEPARATOR)):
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
) -> AsyncGenerator[list[ScannedStart]]:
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


def _iter_groups(starts: list[ScannedStart]) -> Iterator[list[ScannedStart]]:
    group = []
    size = 0
    for start in starts:
        group.append(start)
        size += len(start.body)
        if size >= GROUP_BYTES:
            yield group
            group = []
            size = 0
    yield group


def _read_arguments(body: bytes) -> Any:
    """Return a start record's arguments for `_list_values`. Raises `ValueError`.

    Converting them to plain data would double the time of a search, and most have the same values
    without it: `$secret` is a secret name, and `$unset` matters only if it parts a field `value`
    from the field that names it.
    """
    data = codec.peek_arguments(body)
    if _NEEDS_CONVERSION.search(data) or data.find(b'"value"') >= 0:
        return to_plain(data)
    return parse(data)


def _may_embed_secret(text: str) -> bool:
    """Test for the common forms only, because masking every value would be too slow."""
    return "=" in text or "earer " in text or ("@" in text and "://" in text)


def _normalize(text: str) -> str:
    """Remove differences of case, accents, Unicode form and quotation marks."""
    text = _IGNORED.sub("", unicodedata.normalize("NFKD", text))
    for character, equivalent in _EQUIVALENTS.items():
        text = text.replace(character, equivalent)
    return text.casefold()


def _list_values(nodes: list[Any]) -> list[str]:
    """Return the strings and numbers in plain data, except those that are secret by name.

    It takes one level of nesting at a time, so that a key is tested once for many sagas.
    """
    values = []
    while nodes:
        objects = []
        children = []
        for node in nodes:
            kind = type(node)
            if kind is str:
                values.append(node)
            elif kind is dict and "value" not in node:
                objects.append(node)
            elif kind is int or kind is float:
                values.append(str(node))
            elif kind is list and (len(node) != 2 or type(node[0]) is not str):
                children += node
            elif kind is dict or kind is list:  # one item may name another, which is slower to test
                children += [item for _, item, is_named in iter_items(node) if not is_named]
        if secret_keys := set(filter(is_secret, set().union(*objects))):
            children += [
                item
                for node in objects
                for key, item in node.items()
                if key not in secret_keys or not (type(item) is str or is_secret(key, item))
            ]
        else:
            children += chain.from_iterable(map(dict.values, objects))
        nodes = children
    return values
