"""The allow list of callback URLs for the participants of long running actions (LRAs).

A service that joins an LRA registers URLs, which the daemon later calls to complete or compensate
its work. Without this list, any client could make the daemon call any URL.
"""

from __future__ import annotations

import re
import unicodedata
from collections.abc import Sequence
from urllib.parse import SplitResult, unquote_to_bytes, urlsplit

from syncpoint.coordinator.errors import ConfigurationError
from syncpoint.participants.lra.protocol import without_query

MAX_LINK_BYTES = 4096

_DEFAULT_PORTS = {"http": 80, "https": 443}
_MAX_DECODINGS = 4
_PARENT_SEGMENT = re.compile(r"[/\\][\s+]*\.\.[.\s+]*(?:[/\\;?#\x00-\x1f]|$)")
_OVERLONG_UTF8 = re.compile(rb"[\xc0\xc1]|\xe0[\x80-\x9f]|\xf0[\x80-\x8f]|[\xf8\xfc]\x80")
_UNICODE_ESCAPE = re.compile(r"%u([0-9a-f]{4})", re.IGNORECASE)


class CallbackAllowlist:
    """Allow list of callback URLs: those below one of the prefixes.

    Raises `ConfigurationError` for an invalid prefix.

    Without this list, any client could make the daemon call any URL.
    """

    def __init__(self, prefixes: Sequence[str] = ()) -> None:
        self._prefixes = [_parse_prefix(prefix) for prefix in prefixes]

    def rejection_reason(self, url: str) -> str:
        """Return why a URL may not be called and how to allow it, or an empty string if it may."""
        try:
            parsed = _parse_url(url)
        except ValueError as error:
            return f"{without_query(url):.200} is not a valid callback URL: {error}"
        if any(_is_under_prefix(parsed, prefix) for prefix in self._prefixes):
            return ""
        origin = f"{parsed.scheme}://{parsed.netloc}/"
        return (
            f"participants at {origin} are not called: add {origin!r} to `lra_callbacks` of the "
            "table [serve]"
        )


def _parse_prefix(prefix: str) -> SplitResult:
    try:
        return _parse_url(prefix.strip())
    except ValueError as error:
        raise ConfigurationError(
            f"serve.lra_callbacks has {prefix!r}: {error}; write how the addresses of your "
            "services begin, such as 'http://orders:8080/'"
        ) from error


def _parse_url(url: str) -> SplitResult:
    """Parse a URL; raise `ValueError` if different parsers could interpret it differently."""
    parsed = urlsplit(url)
    if parsed.scheme not in _DEFAULT_PORTS or not parsed.hostname:
        raise ValueError("it does not begin with http://HOST or https://HOST")
    if "@" in parsed.netloc or "\\" in url or not url.isprintable() or " " in url:
        raise ValueError("it contains user information, a backslash or whitespace")
    if _may_traverse(parsed.path):
        raise ValueError("its path contains a parent segment (..)")
    _ = parsed.port  # raises ValueError for an invalid port
    return parsed


def _may_traverse(path: str) -> bool:
    """Return whether some proxy or server could read a segment of the path as `..`.

    Each hop may decode once more, servlet containers drop `;parameters`, and some servers accept
    backslashes, `%u002e`, overlong UTF-8 or compatibility characters.
    """
    for _ in range(_MAX_DECODINGS):
        if _PARENT_SEGMENT.search(path):
            return True
        unescaped = _UNICODE_ESCAPE.sub(lambda match: chr(int(match[1], 16)), path)
        raw = unquote_to_bytes(unescaped.encode("utf-8", "replace"))
        if _OVERLONG_UTF8.search(raw):
            return True
        decoded = unicodedata.normalize("NFKC", raw.decode("utf-8", "replace"))
        if decoded == path:
            return False
        path = decoded
    return True


def _is_under_prefix(url: SplitResult, prefix: SplitResult) -> bool:
    """Return whether a URL has the prefix's origin and starts with its path segments."""
    if (url.scheme, url.hostname, _port(url)) != (prefix.scheme, prefix.hostname, _port(prefix)):
        return False
    path = prefix.path.rstrip("/")
    return f"{url.path}/".startswith(f"{path}/")


def _port(url: SplitResult) -> int:
    return _DEFAULT_PORTS[url.scheme] if url.port is None else url.port
