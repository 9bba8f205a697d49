"""Headers, statuses and links of the MicroProfile LRA 2.0 HTTP protocol. No I/O."""

from __future__ import annotations

import re
from enum import StrEnum
from urllib.parse import quote

import msgspec

CONTEXT = "Long-Running-Action"
PARENT = "Long-Running-Action-Parent"
ENDED = "Long-Running-Action-Ended"
RECOVERY = "Long-Running-Action-Recovery"
DATA = "Narayana-LRA-Participant-Data"
LINKS = "Narayana-LRA-Participant-Link"
API_VERSION = "Narayana-LRA-API-version"


class ActionStatus(StrEnum):
    """The state of a whole action."""

    ACTIVE = "Active"
    CLOSING = "Closing"
    CLOSED = "Closed"
    FAILED_TO_CLOSE = "FailedToClose"
    CANCELLING = "Cancelling"
    CANCELLED = "Cancelled"
    FAILED_TO_CANCEL = "FailedToCancel"


class ParticipantStatus(StrEnum):
    """The state of one participant in an action."""

    ACTIVE = "Active"
    COMPLETING = "Completing"
    COMPLETED = "Completed"
    FAILED_TO_COMPLETE = "FailedToComplete"
    COMPENSATING = "Compensating"
    COMPENSATED = "Compensated"
    FAILED_TO_COMPENSATE = "FailedToCompensate"


class Links(msgspec.Struct, frozen=True, array_like=True, omit_defaults=True):
    """A participant's callback URLs; an empty string means that it has no such callback."""

    complete: str = ""
    compensate: str = ""
    status: str = ""
    forget: str = ""
    after: str = ""
    leave: str = ""

    @property
    def urls(self) -> tuple[str, ...]:
        """The URLs that a coordinator may call."""
        candidates = (self.complete, self.compensate, self.status, self.forget, self.after)
        return tuple(url for url in candidates if url)

    @property
    def header(self) -> str:
        """The value of the `Link` header."""
        return ",".join(
            f'<{getattr(self, name)}>; rel="{name}"; title="{name} URI"; type="text/plain"'
            for name in self.__struct_fields__
            if getattr(self, name)
        )


def without_query(url: str) -> str:
    """Remove the query string, in which clients such as Camel put business data."""
    return url.partition("?")[0]


def encode_query(url: str) -> str:
    """Percent-encode the characters that a query string must not contain. Idempotent.

    Camel copies step options into its links verbatim. `#` is data too: a callback has no use for
    a fragment, and cutting there would drop the parameter that names Camel's compensation.
    """
    base, separator, query = url.partition("?")
    return base + separator + _UNSAFE.sub(lambda match: quote(match[0], safe=""), query)


def parse_links(text: str) -> Links:
    """Parse the links in a header or body, in any order, or expand a bare participant URL.

    Raises:
        ValueError: The text is neither a list of links nor a URL.
    """
    text = text.strip()
    if _URL.fullmatch(text):
        return _default_links(text)
    urls: dict[str, str] = {}
    position = 0
    while position < len(text):
        link = _LINK.match(text, position)
        if link is None:
            raise ValueError(
                f"{text[position : position + 80]!r} is not a link: write <http://host/path>; "
                'rel="compensate", or the URL of the participant alone'
            )
        relation = _RELATION.search(link["parameters"])
        for name in (relation[1] or relation[2]).lower().split() if relation else ():
            if name == "participant":
                urls |= msgspec.structs.asdict(_default_links(link["url"]))
            elif name in Links.__struct_fields__:
                urls[name] = encode_query(link["url"].strip())
        position = link.end()
    return Links(**urls)


def _default_links(url: str) -> Links:
    base = url.strip().rstrip("/")
    return Links(f"{base}/complete", f"{base}/compensate", f"{base}/status")


def parse_participant_status(text: str) -> ParticipantStatus | None:
    """Parse a participant's status from plain text or JSON; return None if it is not one."""
    try:
        return ParticipantStatus(text.strip().strip('"'))
    except ValueError:
        return None


_URL = re.compile(r"https?://[^\s<>\"]+", re.IGNORECASE)
_VALUE = r'(?:"(?:[^"\\]|\\.)*"|[^\s;,"]*)'
# An unencoded query may contain angle brackets; it ends at the one before a separator.
_TARGET = r"[^<>?]*\?.*?(?=>\s*(?:[;,<]|$))|[^<>]*"
_LINK = re.compile(
    rf"[\s,]*<(?P<url>{_TARGET})>(?P<parameters>(?:\s*;\s*[\w*-]+(?:\s*=\s*{_VALUE})?)*)[\s,;]*"
)
_UNSAFE = re.compile(r"%(?![0-9A-Fa-f]{2})|[^A-Za-z0-9%._~!$&'()*+,;=:@/?-]")
_RELATION = re.compile(r';\s*rel\s*=\s*(?:"([^"]*)"|([^\s;,"]+))', re.IGNORECASE)
