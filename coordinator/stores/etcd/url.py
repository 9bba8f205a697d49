"""The URL of an etcd cluster."""

from __future__ import annotations

from typing import ClassVar

from ..url import StoreURL


class EtcdURL(StoreURL, frozen=True):
    """`etcd://user:password@a:2379,b:2379/prefix`; `etcds://` with TLS."""

    store: ClassVar[str] = "etcd"
    scheme: ClassVar[str] = "etcd"
    port: ClassVar[int] = 2379
