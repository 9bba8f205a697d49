"""The URL of a Consul cluster."""

from __future__ import annotations

from typing import ClassVar
from urllib.parse import unquote

from ..url import StoreURL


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
