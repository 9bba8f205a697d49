"""Decision log in etcd, shared by processes on many machines."""

from __future__ import annotations

from .log import EtcdLog

__all__ = ["EtcdLog"]
