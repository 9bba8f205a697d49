"""The URL of a Consul cluster, and the mapping of the log's keys to Consul's key names. No I/O.

Consul lists by name prefix and has no pagination. Keys that begin with a timestamp, as ids do, are
therefore grouped into buckets, and a page is read bucket by bucket. Names are hexadecimal, sort
like the keys, and end with a dot so that none is a prefix of another.
"""

from __future__ import annotations

from itertools import takewhile
from typing import ClassVar
from urllib.parse import unquote

from ..buckets import BUCKET_DIGITS
from ..url import StoreURL

_TERMINATOR = "."


class ConsulKeyCodec:
    """Converts the keys below one log prefix to Consul key names and back."""

    def __init__(self, prefix: str) -> None:
        self.root = f"{prefix}/"
        self._start = self.root.encode()

    def encode(self, key: bytes) -> str:
        """Return the Consul name of a key."""
        return self.encode_prefix(key) + _TERMINATOR

    def decode(self, name: str) -> bytes:
        """Return the key that has this Consul name."""
        table, _, rest = name.removeprefix(self.root).partition("/")
        if not rest:
            return self._start + table.removesuffix(_TERMINATOR).encode()
        digits = rest.removesuffix(_TERMINATOR).replace("/", "")
        return self._start + table.encode() + b"/" + bytes.fromhex(digits)

    def is_log_key(self, name: str) -> bool:
        """Return whether a Consul name is a valid encoding of a key."""
        rest = name.removeprefix(self.root).partition("/")[2]
        digits = rest.removesuffix(_TERMINATOR).replace("/", "")
        return name.endswith(_TERMINATOR) and (not rest or set(digits) <= set("0123456789abcdef"))

    def encode_prefix(self, key: bytes) -> str:
        """Return the name prefix shared by all keys that begin with `key`."""
        table, slash, name = key.removeprefix(self._start).partition(b"/")
        if not slash:
            return self.root + table.decode()
        digits = name.hex()
        size = BUCKET_DIGITS.get(table.decode(), len(digits))
        if len(digits) > size:
            digits = f"{digits[:size]}/{digits[size:]}"
        return f"{self.root}{table.decode()}/{digits}"

    def table(self, key: bytes) -> str:
        """Return the table of a key."""
        return key.removeprefix(self._start).partition(b"/")[0].decode()

    def spans_buckets(self, start: bytes, end: bytes) -> bool:
        """Return whether a range is in a table with buckets, and wider than one of them."""
        table = self.table(start)
        width = len(self.common_prefix(start, end)) - len(f"{self.root}{table}/")
        return table in BUCKET_DIGITS and width <= BUCKET_DIGITS[table]

    def common_prefix(self, start: bytes, end: bytes) -> str:
        """Return a prefix of all names in a range. It may match other names too."""
        if not start.removeprefix(self._start) or not end.startswith(self._start):
            return self.root
        char_pairs = zip(self.encode_prefix(start), self.encode_prefix(end), strict=False)
        return "".join(char for char, _ in takewhile(lambda pair: pair[0] == pair[1], char_pairs))


class ConsulURL(StoreURL, frozen=True):
    """`consul://any:TOKEN@a:8500,b:8500/prefix`; `consuls://` with TLS.

    The password is an ACL token. The user name is ignored and may be omitted.
    """

    store: ClassVar[str] = "Consul"
    scheme: ClassVar[str] = "consul"
    port: ClassVar[int] = 8500

    @classmethod
    def _parse_credentials(cls, authority: str) -> tuple[str | None, str | None]:
        userinfo = authority.rpartition("@")[0]
        user, colon, token = userinfo.partition(":")
        return user or None, unquote(token if colon else user) or None

    @classmethod
    def _parse_prefix(cls, path: str) -> str:
        return super()._parse_prefix(path.strip())
