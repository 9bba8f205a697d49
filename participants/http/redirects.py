"""Find where an HTTP client would repeat a request that may write. No I/O."""

from __future__ import annotations

from collections.abc import Mapping
from urllib.parse import urljoin, urlsplit

SAFE_METHODS = frozenset({"GET", "HEAD", "OPTIONS", "TRACE"})


def find_repeat_target(
    method: str, url: object, status: int, headers: Mapping[str, str], *, is_aiohttp: bool
) -> str | None:
    """Return the URL to which a client that follows the response would send the same method.

    Return None if the method is safe, or if the client would continue with GET. All clients do that
    after a 303, and for a POST after a 301 or 302. httpx and requests do it after any 302.
    """
    keeps_method = status in (307, 308) or (
        method != "POST" and (status == 301 or (status == 302 and is_aiohttp))
    )
    if not keeps_method or method in SAFE_METHODS:
        return None
    location = headers.get("Location") or (headers.get("URI") if is_aiohttp else None)
    if not location:
        return None
    target = urljoin(str(url), location)
    # Clients also resolve the dots in an absolute URL, which the first join leaves.
    return urljoin(target, "/." + urlsplit(target).path)
