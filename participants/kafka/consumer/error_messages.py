"""Find the message in a dead letter's stored traceback, and identify equal errors. No I/O."""

from __future__ import annotations

import re
from hashlib import blake2s

from syncpoint.coordinator.errors import STORED_NAMES

from .masking import MAX_TRACEBACK_CHARACTERS

_CHAIN = re.compile(
    r"\n\n(?:The above exception was the direct cause of the following exception"
    r"|During handling of the above exception, another exception occurred):\n\n"
)
_HEADER = re.compile(r"^([^\s:\[][^\s:]*+)(?:: |$)", re.MULTILINE)
"""An exception's qualified class. Frames are indented, so they do not match."""
_GROUP_MARGIN = re.compile(r"^ ++[|+] ?", re.MULTILINE)
_GROUP_DIVIDER = re.compile(r"^ ++\+-[-+ \d.]*+\n", re.MULTILINE)
_GROUP_HEADER = re.compile(r"^  \| ([^\s:]++): ", re.MULTILINE)
_OWN_NOTE = re.compile(
    r"\n(?:transaction [0-9a-f-]{32,36}: "
    r"|Group .+ (?:cannot deserialize the \w+|stopped) at offset \d+ of topic ).*"
)
_LOCATION = re.compile(r"((?:[Oo]ffset|[Pp]artition)['\"]?[ =:]{1,2})\d+|(?<= at 0x)[0-9a-f]+")
_OMISSION = "\n[...]\n"


def extract_message(error_type: str, traceback: str) -> str:
    """Return the message of the exception that `error_type` names, or "" if it was truncated away.

    The application's notes are included, since they look like further lines of the message. The
    message of an exception group is followed by a line for each of its exceptions.
    """
    name = error_type.partition(" ")[0]  # a SQLSTATE may follow
    blocks = _CHAIN.split(traceback)
    middle = (MAX_TRACEBACK_CHARACTERS - len(_OMISSION)) // 2
    if traceback.startswith(_OMISSION, middle):  # which may have replaced the start of a block
        blocks += _CHAIN.split(traceback[middle + len(_OMISSION) :])
    for block in reversed(blocks):
        for header in _HEADER.finditer(block):
            if _to_stored_name(header[1]) == name:
                return _remove_own_notes(block[header.end() :])
        for header in _GROUP_HEADER.finditer(block):
            if _to_stored_name(header[1]) == name:
                return _describe_group(block[header.end() :])
    members = _GROUP_DIVIDER.split(blocks[-1])[1:]
    return "\n".join(filter(None, map(_describe_member, members)))


def _to_stored_name(qualified: str) -> str:
    return STORED_NAMES.get(qualified) or qualified.rpartition(".")[2]


def identify_error(error_type: str, message: str) -> str:
    """Return a digest that ignores the offsets, partitions and object addresses in a message."""
    text = f"{error_type}\n{_LOCATION.sub('', message)}"
    return blake2s(text.encode(), digest_size=8).hexdigest()


def _describe_group(text: str) -> str:
    own, *members = _GROUP_DIVIDER.split(text)
    lines = [_remove_own_notes(_GROUP_MARGIN.sub("", own)), *map(_describe_member, members)]
    return "\n".join(filter(None, lines))


def _describe_member(text: str) -> str:
    """Return the class and the message of one exception in a group."""
    block = _CHAIN.split(_GROUP_MARGIN.sub("", text))[-1]
    header = _HEADER.search(block)
    return _remove_own_notes(block[header.start() :]) if header else ""


def _remove_own_notes(message: str) -> str:
    """Remove Syncpoint's notes, which name the transaction or the record."""
    return _OWN_NOTE.sub("", message).strip()
