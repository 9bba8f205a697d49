"""Find the message and the place of an error in a dead letter's stored traceback. No I/O."""

from __future__ import annotations

import re
from functools import lru_cache
from hashlib import blake2s

from syncpoint.coordinator.errors import STORED_NAMES

from .failures import LIBRARIES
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
_FRAME = re.compile(r'^  File "([^"\n]++)", line (\d++), in (\S++)$', re.MULTILINE)
_INSTALLED = re.compile(r"/(?:site|dist)-packages/([^/]+)")
_OWN_SOURCE = re.compile(r"/syncpoint/(?:coordinator|participants|saga)/")
_STANDARD_LIBRARY = re.compile(r"^<|/[Ll]ib(?:64)?/python3\.\d+t?/")
_NUMBERED_WORD = re.compile(r"\b[^\W\d]*+\d\w*+")
_OMISSION = "\n[...]\n"
MAX_PLACE_FRAMES = 2
"""The caller tells apart the errors that a shared helper raises."""
MAX_PLACE_CHARACTERS = 500


def extract_message(error_type: str, traceback: str) -> str:
    """Return the message of the exception that `error_type` names, or "" if it was truncated away.

    The application's notes are included, since they look like further lines of the message. The
    message of an exception group is followed by a line for each of its exceptions.
    """
    blocks = _split_chain(traceback)
    header = _find_header(error_type, blocks)
    if header is None:
        members = _GROUP_DIVIDER.split(blocks[-1])[1:]
        return "\n".join(filter(None, map(_describe_member, members)))
    rest = header.string[header.end() :]
    return _describe_group(rest) if header.re is _GROUP_HEADER else _remove_own_notes(rest)


def locate_error(error_type: str, traceback: str) -> str:
    """Return where the exception that `error_type` names was raised, or "" if no frame tells.

    One line can wrap any error. So the place ends with the class and the place of the first cause,
    or of the first exception in a group.
    """
    blocks = _split_chain(traceback)
    header = _find_header(error_type, blocks)
    if header is None:
        return ""
    before = header.string[: header.start()]
    if header.re is _GROUP_HEADER:
        before = _GROUP_MARGIN.sub("", before)
        members = _GROUP_DIVIDER.split(header.string[header.end() :])[1:]
        causes = [_CHAIN.split(_GROUP_MARGIN.sub("", member))[0] for member in members]
    else:
        causes = [] if header.string == blocks[0] else blocks[:1]
    parts = [_describe_frames(before)]
    for cause in filter(None, map(_HEADER.search, causes)):
        if not cause[1].endswith("ExceptionGroup"):
            place = _describe_frames(cause.string[: cause.start()])
            parts.append(f"caused by {_to_stored_name(cause[1])} {place}".rstrip())
            break
    return "; ".join(filter(None, parts))[:MAX_PLACE_CHARACTERS]


def identify_error(error_type: str, place: str, message: str) -> str:
    """Return a digest of the class and the place, or else of the message without its numbers."""
    text = f"{error_type}\n{place or _NUMBERED_WORD.sub('', message)}"
    return blake2s(text.encode(), digest_size=8).hexdigest()


def _split_chain(traceback: str) -> list[str]:
    """Return the text of each exception, beginning with the first cause."""
    blocks = _CHAIN.split(traceback)
    middle = (MAX_TRACEBACK_CHARACTERS - len(_OMISSION)) // 2
    if traceback.startswith(_OMISSION, middle):  # which may have replaced the start of a block
        blocks += _CHAIN.split(traceback[middle + len(_OMISSION) :])
    return blocks


def _find_header(error_type: str, blocks: list[str]) -> re.Match[str] | None:
    name = error_type.partition(" ")[0]  # a SQLSTATE may follow
    for block in reversed(blocks):
        for pattern in (_HEADER, _GROUP_HEADER):
            for header in pattern.finditer(block):
                if _to_stored_name(header[1]) == name:
                    return header
    return None


def _describe_frames(text: str) -> str:
    """Describe the application's innermost frames, or else the innermost frame.

    Directories are left out, because they can differ between machines and deployments.
    """
    frames = [(path.replace("\\", "/"), *rest) for path, *rest in _FRAME.findall(text)]
    packages = [_find_package(path) for path, _, _ in frames]
    candidates = [each for each in packages if each is not None and each not in LIBRARIES]
    application = "" if "" in candidates else next(iter(candidates), "")
    own = [frame for frame, each in zip(frames, packages, strict=True) if each == application]
    places = dict.fromkeys(
        f"{function}() at {path.rpartition('/')[2]}:{line}"
        for path, line, function in reversed(own or frames[-1:])
    )
    return f"in {', called by '.join(list(places)[:MAX_PLACE_FRAMES])}" if places else ""


@lru_cache(maxsize=1000)
def _find_package(path: str) -> str | None:
    """Return a file's installed package, None for the standard library, or "" for other source."""
    if installed := _INSTALLED.search(path):
        return installed[1]
    if _OWN_SOURCE.search(path):
        return "syncpoint"
    return None if _STANDARD_LIBRARY.search(path) else ""


def _to_stored_name(qualified: str) -> str:
    return STORED_NAMES.get(qualified) or qualified.rpartition(".")[2]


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
