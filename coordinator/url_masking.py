"""Mask the parts of the URLs in an error message that may be credentials, in linear time.

A service may call its credential anything, or put it in the path, so no names are consulted.
"""

from __future__ import annotations

import re

MIN_TOKEN_CHARACTERS = 12
"""A path segment with fewer letters and digits is an ordinary id or name."""

_WORD = re.compile(r"""(?<![^\s"<>`])[^\s"<>`/=]*+[/=][^\s"<>`]*+""")
_CLOSING = "'),.;:]}\\"
_PATH_INTRODUCTION = re.compile(r"(?:\b(?:url|URL|GET|POST|PUT|PATCH|DELETE):? )\Z")
_OWN_SCHEME = re.compile(
    r"(?:postgres(?:ql)?|mysql|mariadb|sqlite|etcds?|consuls?|zookeepers?|paxos|file)(?:\+\w+)?\Z"
)
"""The options of databases and logs are known, and an error has to show the offending one."""
_PARAMETER = re.compile(r"(?<=[^'(])[?&][^?&=]++=")
_QUERY_START = re.compile(r"[?#]")
_QUERY_ITEM = re.compile(r"(?<=[?&#])([^&#=]*+)(=?)([^&#]*+)")
_ESCAPE = re.compile(r"%[0-9A-Fa-f]{2}")
_PIECE = re.compile(r"[A-Za-z0-9]++")
_ORDINARY_PIECE = re.compile(
    r"\d{1,20}|\d{0,4}+(?:[A-Z]{1,15}|[a-z]{0,15}+(?:[A-Z][a-z]{1,14}+)*+)\d{0,20}"
)
"""A number, or words with a number, such as `sendMessage` and `INV20270105`."""
_UUID = re.compile(r"([0-9a-f]{8}-)[0-9a-f]{4}-([0-9a-f])[0-9a-f]{3}-[0-9a-f-]{17}", re.IGNORECASE)


def mask_urls(text: str, mask: str) -> str:
    """Mask each query value, and each path segment or user name that looks like a token."""
    if "/" not in text and "=" not in text:
        return text

    def mask_word(match: re.Match[str]) -> str:
        word = match[0].rstrip(_CLOSING)
        before = text[max(match.start() - 8, 0) : match.start()]
        is_path = word.startswith(("/", "'")) and bool(_PATH_INTRODUCTION.search(before))
        return _mask_url(word, mask, is_path=is_path) + match[0][len(word) :]

    return _WORD.sub(mask_word, text)


def mask_path(path: str, mask: str) -> str:
    """Mask the segments of a URL's path that look like tokens."""
    return "/".join(_mask_token(segment, mask) for segment in path.split("/"))


def _mask_url(word: str, mask: str, *, is_path: bool) -> str:
    """Mask a word that may be a URL. Clients also quote only the path, or a part of the query."""
    scheme, separator, rest = word.partition("://")
    parameter = _PARAMETER.search(scheme)
    if not separator or parameter:
        if not (parameter or is_path):
            return word  # such as the path of a file
        end = parameter.start() if parameter else len(word)
        path = mask_path(word[:end], mask) if "/" in word[:end] else word[:end]
        return path + _mask_query(word[end:], mask)
    if _OWN_SCHEME.search(scheme[-32:]):
        return word
    end = query.start() if (query := _QUERY_START.search(rest)) else len(rest)
    authority, slash, path = rest[:end].partition("/")
    login, at, host = authority.rpartition("@")
    user, colon, password = login.partition(":")
    login = _mask_token(user, mask) + colon + _mask_value(password, mask)
    address = f"{scheme}://{login}{at}{host}{slash}{mask_path(path, mask)}"
    return address + _mask_query(rest[end:], mask)


def _mask_query(query: str, mask: str) -> str:
    def mask_item(item: re.Match[str]) -> str:
        return _mask_token(item[1], mask) + item[2] + _mask_value(item[3], mask)

    return _QUERY_ITEM.sub(mask_item, query)


def _mask_value(value: str, mask: str) -> str:
    return mask if value.strip("*") else value


def _mask_token(segment: str, mask: str) -> str:
    if uuid := _UUID.fullmatch(segment):
        # A random UUID may be a credential, and its start suffices to find an id. One of version 7,
        # such as a transaction's id, is ordered by time to serve as a key.
        return segment if uuid[2] == "7" else uuid[1] + mask
    pieces = _PIECE.findall(_ESCAPE.sub(" ", segment))
    is_short = sum(map(len, pieces)) < MIN_TOKEN_CHARACTERS
    return segment if is_short or all(map(_ORDINARY_PIECE.fullmatch, pieces)) else mask
