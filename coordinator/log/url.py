"""Convert the log's URL, in any accepted form, to a string that begins with its plain scheme."""

from __future__ import annotations

import os
import re

from ..errors import ConfigurationError
from ..passwords import redacted_repr
from ..stores.postgresql.url import parse_log_address
from ..urls.postgresql import SCHEMES, format_url, is_keyword_string
from ..urls.sources import mark_expanded, read_url

URL_HINT = (
    "use memory:, memory:NAME, sqlite:///relative.db, sqlite:////absolute/path.db, "
    "postgresql://log@host/database, paxos://log@host,host,host/database, or etcd://, "
    "zookeeper:// or consul:// with host,host/prefix"
)
_SCHEME = re.compile(r"(?P<name>[A-Za-z][A-Za-z0-9]*)(?P<driver>\+\w+)?:")


def normalize_log_url(source: object) -> str:
    """Return the URL for a `URLSource`. Normalizing the result again does not change it.

    Raises:
        ConfigurationError: The source is not a URL, or refers to a variable that is not set.
    """
    text = read_url(source, os.environ, "the log's URL")
    if text is None:
        shown = redacted_repr(source)
        raise ConfigurationError(f"the log is {shown}, which is not a URL: {URL_HINT}")
    url = text if _ends_with_stored_whitespace(text) else text.strip()
    if is_keyword_string(url):
        return format_url(parse_log_address(url))
    scheme = _SCHEME.match(url)
    if scheme is None:
        return mark_expanded(url)
    name = scheme["name"].lower()
    if scheme["driver"] and name in SCHEMES:
        return format_url(parse_log_address(url))
    driver = "" if name == "sqlite" else scheme["driver"] or ""
    return mark_expanded(f"{name}{driver}:{url[scheme.end() :]}")


def _ends_with_stored_whitespace(url: str) -> bool:
    """Return whether trailing whitespace may be part of the name under which a log is stored.

    The file names and etcd prefixes of existing logs may end in it. Removing it would open an
    empty log and abandon the recorded decisions.
    """
    if url == url.rstrip():
        return False
    if url.startswith("sqlite:///"):
        return os.path.exists(url.removeprefix("sqlite:///"))
    return url.startswith(("etcd://", "etcds://")) and "?" not in url
