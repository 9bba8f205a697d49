"""Convert a failed record and its traceback to text for operators, without secrets. No I/O."""

from __future__ import annotations

import json
import traceback
from types import TracebackType
from typing import Any

from aiokafka.structs import ConsumerRecord

from syncpoint.coordinator.passwords import VALUE_MASK, SecretMasker, is_secret
from syncpoint.coordinator.runtime.frames import is_syncpoint_frame
from syncpoint.coordinator.sanitize import get_error_message
from syncpoint.coordinator.url_masking import mask_urls

MAX_TRACEBACK_CHARACTERS = 8000
MAX_MESSAGE_CHARACTERS = 2000
"""Less than half of a traceback, so that its end still begins with the exception's class."""
_OMISSION = "\n[...]\n"


class RecordMasker:
    """Masks the secrets of one record, whose key and value are bytes, wherever they appear."""

    def __init__(self, record: ConsumerRecord) -> None:
        self._masker = SecretMasker()
        for name, data in (("", record.key), ("", record.value), *record.headers):
            if data is not None:
                self._masker.learn({name: _parse(_decode(data))})

    def format_bytes(self, data: bytes | None, header: str = "") -> str | None:
        """Return a key, a value or the value of a header, with escapes where it is not UTF-8."""
        if data is None:
            return None
        if is_secret(header):
            return VALUE_MASK
        text = _decode(data)
        parsed = _parse(text)
        if not isinstance(parsed, str) and (masked := self._masker.mask_value(parsed)) != parsed:
            return json.dumps(masked, ensure_ascii=False)
        return self._masker.mask_text(text)

    def format_message(self, error: BaseException) -> str:
        """Return the start and the end of an error's message, in ASCII."""
        masked = self._masker.mask_message(get_error_message(error))
        return _shorten(to_ascii(masked), MAX_MESSAGE_CHARACTERS)

    def format_traceback(self, error: Exception) -> str:
        """Return the start and the end of a traceback, in ASCII."""
        parts = (
            _shorten(to_ascii(self._masker.mask_message(part)), MAX_MESSAGE_CHARACTERS)
            for part in traceback.format_exception(type(error), error, _skip_own_frames(error))
        )
        return _shorten("".join(parts), MAX_TRACEBACK_CHARACTERS)


def mask_stored_error(text: str) -> str:
    """Mask the URLs in a stored message or traceback, which an old row may contain whole."""
    return mask_urls(text, VALUE_MASK)


def to_ascii(text: str) -> str:
    """Escape text so that a database of any encoding accepts it."""
    return text.encode("ascii", "backslashreplace").decode().replace("\0", r"\x00")


def _skip_own_frames(error: Exception) -> TracebackType | None:
    """Return the traceback from its first frame outside Syncpoint, or else all of it."""
    entry = error.__traceback__
    while entry is not None and is_syncpoint_frame(entry.tb_frame):
        entry = entry.tb_next
    return entry or error.__traceback__


def _decode(data: bytes) -> str:
    return data.decode(errors="backslashreplace")


def _parse(text: str) -> Any:
    """Return the JSON object or array in `text`, or else `text`."""
    try:
        parsed = json.loads(text)
    except ValueError, RecursionError:
        return text
    return parsed if isinstance(parsed, dict | list) else text


def _shorten(text: str, limit: int) -> str:
    kept = (limit - len(_OMISSION)) // 2
    return text if len(text) <= limit else f"{text[:kept]}{_OMISSION}{text[-kept:]}"
