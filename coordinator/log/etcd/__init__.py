"""Decision log in etcd, shared by processes on many machines."""

from __future__ import annotations

from syncpoint.coordinator.log.etcd.log import EtcdLog

__all__ = ["EtcdLog"]
