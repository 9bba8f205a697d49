"""The URL of a ZooKeeper ensemble."""

from __future__ import annotations

from typing import ClassVar

from ...errors import ConfigurationError
from ..url import StoreURL


class ZooKeeperURL(StoreURL, frozen=True):
    """`zookeeper://user:password@a:2181,b:2181/prefix`; `zookeepers://` with TLS."""

    store: ClassVar[str] = "ZooKeeper"
    scheme: ClassVar[str] = "zookeeper"
    port: ClassVar[int] = 2181

    @classmethod
    def _parse_prefix(cls, path: str) -> str:
        prefix = super()._parse_prefix(path.strip())
        segments = prefix.split("/")
        if (
            {"", ".", ".."} & set(segments)
            or segments[0] == "zookeeper"
            or not prefix.isprintable()
        ):
            raise ConfigurationError(
                f"{prefix!r} in the ZooKeeper URL is not a valid znode path: write one such as "
                f"/shop, as in {cls._example()}"
            )
        return prefix
