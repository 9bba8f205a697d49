"""Read the journals of unfinished sagas from a log, and write and read them as a file.

The file is JSON Lines: a header, one line for each saga, and a trailer with their number, which
reveals a truncated file. Start records and entries keep the bytes and checksums of `codec`.
"""

from __future__ import annotations

import os
import tempfile
from collections.abc import AsyncGenerator, AsyncIterable, AsyncIterator
from pathlib import Path

import msgspec

from syncpoint.coordinator.errors import ConfigurationError
from syncpoint.coordinator.log import open_only_log, require_log_file
from syncpoint.coordinator.log.base import PAGE_SIZE
from syncpoint.coordinator.log.journal import Journal
from syncpoint.coordinator.model import RunId
from syncpoint.coordinator.runtime.scheduling import now_ms

from .codec import DELIVERY_FUNCTION, is_lra
from .store import ENTRIES_PER_READ

FORMAT_VERSION = 1


class StoredJournal(msgspec.Struct, frozen=True, tag="saga", omit_defaults=True):
    """The encoded start record and entries of one saga, and the time of their export, if any."""

    saga: str
    run: RunId
    function: str
    start: bytes
    entries: list[bytes]
    exported_ms: int | None = None


class _ExportHeader(msgspec.Struct, tag="syncpoint saga journals"):
    version: int
    exported_ms: int = 0


class _ExportTrailer(msgspec.Struct, tag="end"):
    sagas: int


async def read_log(log_url: str) -> AsyncGenerator[StoredJournal]:
    """Yield the unfinished sagas of an existing log, as stored, without LRAs."""
    require_log_file(log_url)
    async with open_only_log(log_url) as (log, _):
        async for journal in _read_unfinished(log):
            yield journal


async def _read_unfinished(journal: Journal) -> AsyncIterator[StoredJournal]:
    """Yield the unfinished sagas, oldest first. Raises `LogUnavailable`."""
    after: RunId | None = None
    while True:
        page = await journal.sagas(after, PAGE_SIZE)
        for start in (run.start for run in page.runs if not is_lra(run.start)):
            if start.definition == DELIVERY_FUNCTION:
                continue  # it has no code to check
            entries: list[bytes] = []
            while True:
                part = await journal.entries(start.run, len(entries), ENTRIES_PER_READ)
                entries += part
                if len(part) < ENTRIES_PER_READ:
                    break
            yield StoredJournal(start.saga, start.run, start.definition, start.body, entries)
        after = page.after
        if after is None:
            return


async def write_export(journals: AsyncIterable[StoredJournal], path: Path) -> int:
    """Atomically replace `path` with an export that only its owner can read.

    Returns:
        The number of sagas.

    Raises:
        ConfigurationError: The file cannot be written, or exists and is not an export.
    """
    count = 0
    try:
        _check_overwrite(path)
        with tempfile.TemporaryDirectory(dir=path.parent) as directory:
            with tempfile.NamedTemporaryFile(dir=directory, delete=False) as file:
                file.write(_encode_line(_ExportHeader(FORMAT_VERSION, now_ms())))
                async for journal in journals:
                    file.write(_encode_line(journal))
                    count += 1
                file.write(_encode_line(_ExportTrailer(count)))
            os.replace(file.name, path)
    except OSError as error:
        raise ConfigurationError(f"cannot write {path}: {error.strerror or error}") from error
    return count


async def read_export(path: Path) -> AsyncGenerator[StoredJournal]:
    """Yield the journals of an export.

    Raises:
        ConfigurationError: The file is unreadable, incomplete, or not an export of this format.
    """
    fix = "create it with `syncpoint sagas export`"
    decoder = msgspec.json.Decoder(StoredJournal | _ExportTrailer)
    count = 0
    trailer = None
    try:
        with path.open("rb") as file:
            header = msgspec.json.decode(file.readline(1024), type=_ExportHeader)
            if (version := header.version) != FORMAT_VERSION:
                raise ConfigurationError(f"{path} has export format {version}: upgrade Syncpoint")
            for line in filter(bytes.strip, file):
                record = decoder.decode(line)
                if isinstance(record, _ExportTrailer):
                    trailer = record
                else:
                    count += 1
                    yield msgspec.structs.replace(record, exported_ms=header.exported_ms)
    except OSError as error:
        raise ConfigurationError(f"cannot read {path}: {error.strerror}; {fix}") from error
    except (msgspec.MsgspecError, UnicodeError) as error:
        raise ConfigurationError(f"{path} is not an export of sagas ({error}): {fix}") from error
    if trailer != _ExportTrailer(count):
        raise ConfigurationError(f"{path} is incomplete: {fix}")


def _check_overwrite(path: Path) -> None:
    """Protect other files, such as the log itself, from a mistyped path."""
    if not path.exists():
        return
    if path.is_file():
        with path.open("rb") as file:
            first = file.readline(1024)
        if not first or first.startswith(
            _encode_line(_ExportHeader(FORMAT_VERSION)).partition(b",")[0]
        ):
            return
    raise ConfigurationError(f"{path} exists and is not an export of sagas: choose another path")


def _encode_line(record: msgspec.Struct) -> bytes:
    return msgspec.json.encode(record) + b"\n"
